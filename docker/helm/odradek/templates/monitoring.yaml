{{- $name := include "odradek.name" . }}
{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  {{- include "odradek.metadata" . | nindent 2 }}
    {{- with $monitoring.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # Sets job="odradek", which the alert rules and dashboards expect.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "odradek.selectorLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: {{ $monitoring.podMonitor.interval }}
      # The default instance is the pod's IP address, which changes whenever the pod is replaced.
      relabelings:
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name, __meta_kubernetes_namespace]
          separator: "."
          targetLabel: instance
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: {{ include "odradek.host" . }}
        ca:
          secret: {name: {{ quote .Values.tls.existingSecret }}, key: ca.crt}
      {{- end }}
      {{- with $monitoring.podMonitor.existingSecret }}
      basicAuth:
        username: {name: {{ quote . }}, key: username}
        password: {name: {{ quote . }}, key: password}
      {{- end }}
{{- end }}
{{- if $monitoring.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- include "odradek.metadata" . | nindent 2 }}
    {{- with $monitoring.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  groups:
    {{- (.Files.Get "files/alerts.yml" | fromYaml).groups | toYaml | nindent 4 }}
    {{- if $monitoring.prometheusRule.optionalAlerts }}
    {{- (.Files.Get "files/optional-alerts.yml" | fromYaml).groups | toYaml | nindent 4 }}
    {{- end }}
{{- end }}
{{- if $monitoring.dashboards.enabled }}
{{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard-{{ base $path | trimPrefix "odradek-" | trimSuffix ".json" }}
  {{- include "odradek.metadata" $ | nindent 2 }}
    {{- with $monitoring.dashboards.labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  {{- ($.Files.Glob $path).AsConfig | nindent 2 }}
{{- end }}
{{- end }}
