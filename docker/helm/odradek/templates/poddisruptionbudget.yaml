{{- /* A budget for a single node would block every drain of its Kubernetes node. */}}
{{- if eq .Values.mode "cluster" }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "odradek.name" . }}
  {{- include "odradek.metadata" . | nindent 2 }}
spec:
  maxUnavailable: {{ .Values.cluster.maxUnavailable }}
  selector:
    matchLabels:
      {{- include "odradek.selectorLabels" . | nindent 6 }}
{{- end }}
