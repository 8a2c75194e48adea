{{- define "odradek.name" -}}
{{- $default := ternary .Release.Name (print .Release.Name "-odradek") (contains "odradek" .Release.Name) }}
{{- .Values.fullnameOverride | default $default }}
{{- end }}

{{/* The fully qualified name of the headless Service. The name of each pod is a subdomain of it. */}}
{{- define "odradek.host" -}}
{{ include "odradek.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "odradek.consoleHost" -}}
{{ include "odradek.name" . }}-console.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "odradek.replicas" -}}
{{ ternary (ternary 3 1 (eq .Values.mode "cluster")) .Values.replicas (kindIs "invalid" .Values.replicas) }}
{{- end }}

{{- define "odradek.selectorLabels" -}}
app.kubernetes.io/name: odradek
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* The namespace and labels of a resource. More labels may follow. */}}
{{- define "odradek.metadata" -}}
namespace: {{ quote .Release.Namespace }}
labels:
  {{- include "odradek.selectorLabels" . | nindent 2 }}
  app.kubernetes.io/version: {{ quote .Chart.AppVersion }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
  helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The spec of a PersistentVolumeClaim, from a size and a storageClass. */}}
{{- define "odradek.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClass }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ .size }}
{{- end }}
