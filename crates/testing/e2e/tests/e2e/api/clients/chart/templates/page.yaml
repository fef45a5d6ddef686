apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  text: {{ .Values.text | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {app: {{ .Release.Name }}}
  template:
    metadata:
      labels: {app: {{ .Release.Name }}}
      annotations:
        checksum: {{ .Values.text | sha256sum }}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: page
          image: skiff.local/busybox:1.35
          command: [sh, -c, "trap exit TERM; while :; do sleep 1; done"]
          env:
            - name: TEXT
              valueFrom: {configMapKeyRef: {name: {{ .Release.Name }}, key: text}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  selector: {app: {{ .Release.Name }}}
  ports: [{port: 80, targetPort: 8080}]
