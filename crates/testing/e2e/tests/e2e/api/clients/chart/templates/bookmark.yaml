apiVersion: page.example.com/v1
kind: Bookmark
metadata: {name: page}
spec: {of: {{ .Values.text | quote }}}
