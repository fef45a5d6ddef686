apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  version: {{ quote .Chart.Version }}
  values: {{ toJson .Values | quote }}
{{- if .Values.port }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  ports:
    - port: {{ .Values.port }}
{{- end }}
{{- if and .Values.hangOnce (not (lookup "v1" "ConfigMap" .Release.Namespace .Release.Name)) }}
---
# A hook that is never scheduled.
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-hook
  annotations: {helm.sh/hook: post-install}
spec:
  schedulerName: none
  containers: [{name: main, image: none}]
{{- end }}
