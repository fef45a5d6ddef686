# A shop. Its pods write what they see to /var/lib/seen, since `kubectl exec` needs a server.
{apiVersion: v1, kind: ConfigMap, metadata: {name: prices}, data: {tea: cheap}}
---
{apiVersion: v1, kind: Secret, metadata: {name: till}, stringData: {pin: open-sesame}}
---
{apiVersion: v1, kind: Secret, metadata: {name: old}, stringData: {pin: outdated}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: stock}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: stock}, spec: {selector: {app: stock}, ports: [{port: 80, targetPort: web}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: shelves}, spec: {selector: {app: stock}, clusterIP: None}}
---
{apiVersion: v1, kind: Service, metadata: {name: till}, spec: {type: NodePort, selector: {app: till}, ports: [{port: 8080, nodePort: 30080}]}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: stock}
spec: {podSelector: {matchLabels: {app: stock}}, ingress: [{from: [{podSelector: {matchLabels: {app: till}}}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: stock, labels: {app: stock}}
spec:
  hostname: stock
  subdomain: shelves
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: BUSYBOX
      command: [sh, -c, "echo started >>/data/starts; exec busybox httpd -f -p 8080 -h /data"]
      ports: [{name: web, containerPort: 8080}]
      readinessProbe: {tcpSocket: {port: web}, periodSeconds: 1}
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: stock}}]
---
apiVersion: v1
kind: Pod
metadata: {name: till, labels: {app: till}}
spec:
  imagePullSecrets: [{name: registry}]
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: REGISTRY:5443/till:latest
      imagePullPolicy: Always
      env:
        - {name: PIN, valueFrom: {secretKeyRef: {name: till, key: pin}}}
        - {name: TEA, valueFrom: {configMapKeyRef: {name: prices, key: tea}}}
      command: [sh, -c]
      args:
        - |
          echo open >/in/index.html; busybox httpd -p 8080 -h /in
          get() { busybox timeout 2 busybox wget -qO- "http://$1/starts" | busybox wc -l; }
          while :; do
            token=$(busybox wc -c </var/run/secrets/kubernetes.io/serviceaccount/token)
            echo "$PIN $TEA $STOCK_SERVICE_PORT" $(busybox cat /all/pin) $(busybox cat /all/tea) $(busybox cat /all/name) \
              "token=$((token > 100)) service=$(get stock) headless=$(get stock.shelves:8080)" >/seen/till
            busybox sleep 1
          done
      volumeMounts: [{name: seen, mountPath: /seen}, {name: all, mountPath: /all}, {name: in, mountPath: /in}]
  volumes:
    - {name: seen, hostPath: {path: /var/lib/seen, type: DirectoryOrCreate}}
    - {name: in, emptyDir: {}}
    - name: all
      projected:
        sources:
          - secret: {name: till}
          - configMap: {name: prices}
          - downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}
---
# The NetworkPolicy keeps it from the stock, and nothing keeps it from the till.
apiVersion: v1
kind: Pod
metadata: {name: old}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: BUSYBOX
      envFrom: [{secretRef: {name: old}}]
      command: [sh, -c]
      args:
        - |
          try() { busybox timeout 2 busybox wget -qO /dev/null "http://$1" && echo reached || echo denied; }
          while :; do echo "till $(try till:8080), stock $(try stock/starts)" >>/seen/old; busybox sleep 1; done
      volumeMounts: [{name: seen, mountPath: /seen}]
  volumes: [{name: seen, hostPath: {path: /var/lib/seen, type: DirectoryOrCreate}}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: once}
spec:
  template:
    spec:
      restartPolicy: OnFailure
      containers: [{name: main, image: BUSYBOX, command: [sh, -c, "echo ran >>/seen/once"], volumeMounts: [{name: seen, mountPath: /seen}]}]
      volumes: [{name: seen, hostPath: {path: /var/lib/seen, type: DirectoryOrCreate}}]
---
# It finishes while the node is on its own.
apiVersion: batch/v1
kind: Job
metadata: {name: late}
spec:
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: main
          image: BUSYBOX
          command: [sh, -c, "until [ -e /seen/go ]; do busybox sleep 1; done; echo ran >>/seen/late"]
          volumeMounts: [{name: seen, mountPath: /seen}]
      volumes: [{name: seen, hostPath: {path: /var/lib/seen, type: DirectoryOrCreate}}]
