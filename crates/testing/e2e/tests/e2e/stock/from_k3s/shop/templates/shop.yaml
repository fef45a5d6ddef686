apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
  template:
    metadata: {labels: {app: db}}
    spec:
      securityContext: {runAsUser: 999}
      containers:
        - name: postgres
          image: skiff.local/patroni:4.1
          command:
            - sh
            - -c
            - |
              [ -d $PGDATA ] || { initdb --no-sync && echo 'host all all all trust' >>$PGDATA/pg_hba.conf; }
              exec postgres -h '*' -k '' -c fsync=off
          env: [{name: PGDATA, value: /data/db}]
          envFrom: [{secretRef: {name: db}}]
          volumeMounts: [{name: data, mountPath: /data}]
---
apiVersion: v1
kind: Service
metadata: {name: db, finalizers: [service.kubernetes.io/load-balancer-cleanup]}
spec: {type: LoadBalancer, selector: {app: db}, ports: [{port: 5432, nodePort: 30432}]}
---
apiVersion: v1
kind: Secret
metadata: {name: db}
stringData: {PGPASSWORD: open-sesame}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata: {name: deployer, annotations: {kubernetes.io/service-account.name: deployer}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: deployer}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: compress}
spec: {compress: {}}
