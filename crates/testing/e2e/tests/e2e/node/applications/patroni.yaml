# Two PostgreSQL servers on PVCs. Patroni elects the primary through the Endpoints object of the Service `db`.
{apiVersion: v1, kind: ServiceAccount, metadata: {name: patroni}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: patroni}
rules:
  - {apiGroups: [""], resources: [endpoints], verbs: [get, list, watch, create, update, patch, delete, deletecollection]}
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [""], resources: [services], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: patroni}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: patroni}
subjects: [{kind: ServiceAccount, name: patroni}]
---
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {ports: [{name: postgresql, port: 5432}]}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: patroni}
data:
  patroni.yaml: |
    scope: db
    kubernetes:
      labels: {app: patroni}
      use_endpoints: true
      ports: [{name: postgresql, port: 5432}]
    restapi: {listen: "0.0.0.0:8008"}
    bootstrap:
      dcs:
        ttl: 30
        loop_wait: 2
        retry_timeout: 14
        # A commit is acknowledged only once the standby has it.
        synchronous_mode: true
        postgresql: {use_pg_rewind: true, parameters: {shared_buffers: 16MB}}
      initdb: [data-checksums, {locale: C}]
    postgresql:
      listen: 0.0.0.0:5432
      data_dir: /data/postgres
      pgpass: /data/pgpass
      # The image has no LLVM.
      parameters: {unix_socket_directories: /data, jit: "off"}
      basebackup: {checkpoint: fast}
      pg_hba: [local all all trust, host all all all scram-sha-256, host replication standby all scram-sha-256]
      authentication:
        superuser: {username: postgres, password: test}
        replication: {username: standby, password: test}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: patroni}}
  template:
    metadata: {labels: {app: patroni, cluster-name: db}}
    spec:
      serviceAccountName: patroni
      securityContext: {fsGroup: 999}
      containers:
        - name: patroni
          image: skiff.local/patroni:4.1
          args: [/config/patroni.yaml]
          env:
            - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PATRONI_KUBERNETES_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):5432"}
            - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):8008"}
            - {name: PGPASSWORD, value: test}
          readinessProbe: {httpGet: {path: /readiness, port: 8008}, periodSeconds: 1, timeoutSeconds: 10}
          volumeMounts: [{name: data, mountPath: /data}, {name: config, mountPath: /config}, {name: tmp, mountPath: /tmp}]
      volumes: [{name: config, configMap: {name: patroni}}, {name: tmp, emptyDir: {}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
