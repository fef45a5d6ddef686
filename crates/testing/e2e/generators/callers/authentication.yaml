# By default Skiff refuses most anonymous requests before authorization, which would leave nothing to compare.
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
anonymous: {enabled: true}
