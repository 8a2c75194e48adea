{{- $name := include "odradek.name" . -}}
# Provides the bootstrap address and the DNS names of the pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "odradek.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  selector:
    {{- include "odradek.selectorLabels" . | nindent 4 }}
  # A broker gets partitions before it is ready, and must stay reachable while it hands them over.
  publishNotReadyAddresses: true
  ports:
    {{- range $listener, $port := omit (include "odradek.listeners" . | fromYaml) "external" }}
    - {name: {{ $listener }}, port: {{ $port }}, targetPort: {{ $listener }}, appProtocol: tcp}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-console
  {{- include "odradek.metadata" . | nindent 2 }}
  {{- with .Values.console.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    {{- include "odradek.selectorLabels" . | nindent 4 }}
  # Parts of the console describe the broker that serves it.
  sessionAffinity: ClientIP
  ports:
    {{- $scheme := ternary "https" "http" .Values.tls.enabled }}
    - {name: http, port: 9404, targetPort: http, appProtocol: {{ $scheme }}}
    {{- if .Values.schemaRegistry.enabled }}
    - {name: registry, port: 8081, targetPort: registry, appProtocol: {{ $scheme }}}
    {{- end }}
{{- $external := .Values.external }}
{{- range $ordinal, $broker := $external.brokers }}
{{- if and $external.enabled (lt $ordinal (include "odradek.replicas" $ | int)) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $ordinal }}-external
  {{- include "odradek.metadata" $ | nindent 2 }}
  {{- with merge dict ($broker.annotations | default dict) $external.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $external.type }}
  selector:
    {{- include "odradek.selectorLabels" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $ordinal }}
  publishNotReadyAddresses: true
  {{- if eq $external.type "LoadBalancer" }}
  # Keep the addresses of clients, which ACLs, connection limits and the audit log use.
  externalTrafficPolicy: Local
  {{- end }}
  {{- with $external.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  ports:
    - name: external
      port: {{ $broker.port }}
      targetPort: external
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ $broker.port }}
      {{- end }}
{{- end }}
{{- end }}
