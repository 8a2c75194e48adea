{{/* The port of each Kafka listener. Brokers have their own listener, which clients cannot fill with connections. */}}
{{- define "odradek.listeners" -}}
client: 9092
controller: 9093
{{- if .Values.external.enabled }}
external: 9094
{{- end }}
{{- if eq .Values.mode "cluster" }}
internal: 9091
{{- end }}
{{- end }}

{{/* All listeners have the same protocol, so that no port bypasses the security of the others. */}}
{{- define "odradek.protocol" -}}
{{ if .Values.sasl.enabled }}SASL_{{ end }}{{ ternary "SSL" "PLAINTEXT" .Values.tls.enabled }}
{{- end }}

{{/* Kubernetes replaces $(POD_NAME), and the broker then reads its external address from the ConfigMap. */}}
{{- define "odradek.advertisedListeners" -}}
{{- $entries := list }}
{{- range $name, $port := include "odradek.listeners" . | fromYaml }}
  {{- $address := printf "$(POD_NAME).%s:%v" (include "odradek.host" $) $port }}
  {{- if eq $name "external" }}
    {{- $address = "${dir:/mnt/shared/config:$(POD_NAME).address}" }}
  {{- end }}
  {{- $entries = append $entries (printf "%s://%s" (upper $name) $address) }}
{{- end }}
{{- join "," $entries }}
{{- end }}

{{/* Broker configs that the other resources depend on, and that .Values.config must not set. */}}
{{- define "odradek.managedConfig" -}}
{{- $isCluster := eq .Values.mode "cluster" }}
{{- $ports := include "odradek.listeners" . | fromYaml }}
{{- $listeners := list }}
{{- $protocols := list }}
{{- range $name, $port := $ports }}
  {{- $listeners = append $listeners (printf "%s://:%v" (upper $name) $port) }}
  {{- $protocols = append $protocols (printf "%s:%s" (upper $name) (include "odradek.protocol" $)) }}
{{- end }}
listeners: {{ join "," $listeners }}
listener.security.protocol.map: {{ join "," $protocols }}
controller.listener.names: CONTROLLER
inter.broker.listener.name: {{ ternary "INTERNAL" "CLIENT" $isCluster }}
# Use a subdirectory, because the volume root contains lost+found.
log.dirs: /var/lib/kafka/data/logs
config.providers: dir
config.providers.dir.class: org.apache.kafka.common.config.provider.DirectoryConfigProvider
config.providers.dir.param.allowed.paths: /etc/odradek,/mnt/shared/config

{{- $service := print (include "odradek.name" .) "-console" }}
{{- $qualified := print $service "." .Release.Namespace }}
{{- $hosts := list $service $qualified (print $qualified ".svc") (include "odradek.consoleHost" .) }}
odradek.http.listener: 0.0.0.0:9404
odradek.http.allowed.hosts: {{ concat $hosts .Values.console.allowedHosts | join "," | quote }}
odradek.http.ssl.enable: {{ .Values.tls.enabled }}
odradek.schema.registry.listener: {{ ternary "0.0.0.0:8081" "" .Values.schemaRegistry.enabled | quote }}

{{- if $isCluster }}
odradek.object.store.url: {{ .Values.cluster.objectStoreUrl | default "" | quote }}
{{- end }}

{{- if .Values.tls.enabled }}
ssl.keystore.type: PEM
ssl.keystore.key: ${dir:/etc/odradek/tls:tls.key}
ssl.keystore.certificate.chain: ${dir:/etc/odradek/tls:tls.crt}
ssl.truststore.type: PEM
ssl.truststore.location: /etc/odradek/tls/ca.crt
{{- end }}

{{- if .Values.sasl.enabled }}
{{- $superUsers := prepend .Values.sasl.superUsers "User:admin" }}
authorizer.class.name: org.apache.kafka.metadata.authorizer.StandardAuthorizer
odradek.http.allow.plaintext.login: {{ not .Values.tls.enabled }}
# The chart's users log in with PLAIN. A SCRAM user could be created only at the first startup, and would then ignore
# changes to the Secret.
sasl.enabled.mechanisms: {{ prepend .Values.sasl.mechanisms "PLAIN" | join "," }}
sasl.mechanism.inter.broker.protocol: PLAIN
{{- range $name, $_ := omit $ports "internal" }}
listener.name.{{ $name }}.plain.sasl.jaas.config: >-
  org.apache.kafka.common.security.plain.PlainLoginModule required
  user_admin="${dir:/etc/odradek/sasl:admin-password}";
{{- end }}
{{- if $isCluster }}
{{- $superUsers = append $superUsers "User:odradek-broker" }}
listener.name.internal.sasl.enabled.mechanisms: PLAIN
listener.name.internal.plain.sasl.jaas.config: >-
  org.apache.kafka.common.security.plain.PlainLoginModule required
  username="odradek-broker" password="${dir:/etc/odradek/sasl:inter-broker-password}"
  user_odradek-broker="${dir:/etc/odradek/sasl:inter-broker-password}";
{{- end }}
super.users: {{ join ";" $superUsers | quote }}
{{- end }}
{{- end }}

{{/* Broker configs that bound the cache of a cluster. .Values.config may override them. */}}
{{- define "odradek.cacheConfig" -}}
log.segment.bytes: 67108864
log.local.retention.bytes: 134217728
log.local.retention.ms: 3600000
log.retention.check.interval.ms: 30000
{{- end }}

{{/* The broker configs in .Values.config and .Values.extraEnv, as JSON. A value from a Secret is empty. */}}
{{- define "odradek.userConfig" -}}
{{- $config := deepCopy .Values.config }}
{{- range .Values.extraEnv }}
  {{- if hasPrefix "KAFKA_" .name }}
    {{- $_ := set $config (trimPrefix "KAFKA_" .name | lower | replace "___" "-" | replace "_" ".") (get . "value") }}
  {{- end }}
{{- end }}
{{- toJson $config }}
{{- end }}

{{/* The values that an upgrade must not change, and the settings whose removal can expose or delete records. */}}
{{- define "odradek.upgradeState" -}}
immutable:
  fullnameOverride: {{ include "odradek.name" . | quote }}
  mode: {{ .Values.mode }}
  {{- if eq .Values.mode "single" }}
  persistence.size: {{ .Values.persistence.size }}
  persistence.storageClass: {{ get .Values.persistence "storageClass" | quote }}
  {{- end }}
{{- $protected := list }}
{{- if .Values.cluster.objectStoreUrl }}{{ $protected = append $protected "cluster.objectStoreUrl" }}{{ end }}
{{- range $key, $section := pick .Values "tls" "sasl" }}
  {{- if $section.enabled }}{{ $protected = append $protected $key }}{{ end }}
{{- end }}
{{- range $key, $_ := include "odradek.userConfig" . | fromJson }}
  {{- if regexMatch `^(log|offsets)\.retention\.(ms|minutes|hours)$|^log\.cleanup\.policy$|\.dir\.min\.retention\.ms$|^authorizer\.|ssl\.client\.auth$` $key }}
    {{- $protected = append $protected $key }}
  {{- end }}
{{- end }}
protected: {{ toJson $protected }}
{{- end }}

{{/* The data of the ConfigMap. */}}
{{- define "odradek.configFiles" -}}
{{- $defaults := ternary (include "odradek.cacheConfig" . | fromYaml) dict (eq .Values.mode "cluster") }}
{{- $managed := include "odradek.managedConfig" . | fromYaml }}
{{- with $managed.Error }}{{ fail . }}{{ end -}}
server.properties: |
  {{- range $key, $value := mergeOverwrite $defaults .Values.config $managed }}
  {{- /* toJson writes large numbers without an exponent. */}}
  {{- $text := ternary $value (toJson $value) (kindIs "string" $value) }}
  {{ $key }}={{ $text | replace "\\" "\\\\" | replace "\n" "\\n" | replace "\r" "\\r" | replace " #" " \\#" }}
  {{- end }}
# For the --command-config option of commands that run in a broker's pod.
admin.properties: |
  security.protocol={{ include "odradek.protocol" . }}
  {{- if .Values.tls.enabled }}
  ssl.truststore.type=PEM
  ssl.truststore.location=/etc/odradek/tls/ca.crt
  {{- end }}
  {{- if .Values.sasl.enabled }}
  config.providers=dir
  config.providers.dir.class=org.apache.kafka.common.config.provider.DirectoryConfigProvider
  sasl.mechanism=PLAIN
  sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
      username="admin" password="${dir:/etc/odradek/sasl:admin-password}";
  {{- end }}
{{- if .Values.external.enabled }}
{{- range $ordinal, $broker := .Values.external.brokers }}
{{ include "odradek.name" $ }}-{{ $ordinal }}.address: "{{ $broker.host }}:{{ $broker.port }}"
{{- end }}
{{- end }}
{{- end }}
