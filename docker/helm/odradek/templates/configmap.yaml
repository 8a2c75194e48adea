apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "odradek.name" . }}
  {{- include "odradek.metadata" . | nindent 2 }}
data:
  {{- include "odradek.configFiles" . | nindent 2 }}
