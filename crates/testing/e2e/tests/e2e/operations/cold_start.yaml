# Webhooks that fail closed for every resource, and never come up. Of the subresources, those are missing that a pod needs on
# upstream too: pods/status, pods/exec and serviceaccounts/token.
apiVersion: v1
kind: List
items:
  - apiVersion: admissionregistration.k8s.io/v1
    kind: MutatingWebhookConfiguration
    metadata: {name: down}
    webhooks: &webhooks
      - name: all.down.example
        admissionReviewVersions: [v1]
        sideEffects: None
        clientConfig: {service: {namespace: default, name: down}}
        rules:
          - apiGroups: ["*"]
            apiVersions: ["*"]
            operations: ["*"]
            resources: ["*", nodes/status, certificatesigningrequests/approval, certificatesigningrequests/status, servicecidrs/status]
  - apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingWebhookConfiguration
    metadata: {name: down}
    webhooks: *webhooks
