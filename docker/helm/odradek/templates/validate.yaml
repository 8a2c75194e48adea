{{- /* Rejects combinations of values that are unsafe or cannot work. values.schema.json checks each single value. */}}
{{- $name := include "odradek.name" . }}
{{- $replicas := include "odradek.replicas" . | int }}
{{- $isCluster := eq .Values.mode "cluster" }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,49}$" $name) }}
  {{- fail (printf "%s must start with a letter and have at most 50 letters, digits and hyphens: set fullnameOverride" $name) }}
{{- end }}

{{- /* Helm resets the values that an upgrade omits. It also applies the ConfigMap even if the StatefulSet is rejected. */}}
{{- $new := include "odradek.upgradeState" . | fromYaml }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
  {{- if deepEqual .spec.selector.matchLabels (include "odradek.selectorLabels" $ | fromYaml) }}
    {{- $old := dig "metadata" "annotations" "odradek/upgrade-state" "{}" . | fromJson }}
    {{- range $key, $value := $old.immutable }}
      {{- if ne $value (get $new.immutable $key) }}
        {{- fail (printf "%s cannot change in an upgrade: set it to %q, or install a new release" $key $value) }}
      {{- end }}
    {{- end }}
    {{- range $old.protected }}
      {{- if not (has . (concat $new.protected $.Values.allowRemoval)) }}
        {{- fail (printf "this upgrade would remove %s: pass --reset-then-reuse-values to keep it, or list it in allowRemoval" .) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $urlSecret := dig "postgresUrlSecret" "name" "" .Values.cluster }}
{{- if and $isCluster (not (or $urlSecret .Values.cluster.existingSecret)) }}
  {{- fail "mode=cluster needs cluster.postgresUrlSecret.name or cluster.existingSecret" }}
{{- end }}
{{- range $key, $value := pick .Values.cluster "existingSecret" "objectStoreUrl" | merge (dict "postgresUrlSecret.name" $urlSecret) }}
  {{- if and (not $isCluster) $value }}
    {{- fail (printf "cluster.%s needs mode=cluster" $key) }}
  {{- end }}
{{- end }}
{{- if and (not $isCluster) (gt $replicas 1) }}
  {{- fail "replicas above 1 need mode=cluster, because single nodes do not share their topics" }}
{{- end }}

{{- range $key, $section := pick .Values "tls" "sasl" }}
  {{- if and $section.enabled (not $section.existingSecret) }}
    {{- fail (printf "%s.enabled needs %s.existingSecret" $key $key) }}
  {{- else if and $section.existingSecret (not $section.enabled) }}
    {{- fail (printf "%s.existingSecret has no effect without %s.enabled=true" $key $key) }}
  {{- end }}
{{- end }}
{{- if and .Values.sasl.enabled (not .Values.tls.enabled) (not .Values.sasl.allowPlaintext) }}
  {{- fail "SASL without TLS sends passwords unencrypted: set tls.enabled, or accept this with sasl.allowPlaintext" }}
{{- end }}

{{- if .Values.external.enabled }}
  {{- $external := .Values.external }}
  {{- if not (or (and .Values.tls.enabled .Values.sasl.enabled) $external.allowInsecure) }}
    {{- fail "external.enabled needs tls.enabled and sasl.enabled, unless you set external.allowInsecure" }}
  {{- end }}
  {{- if lt (len $external.brokers) $replicas }}
    {{- fail (printf "external.brokers needs a host and port for each broker: %d of %d are set" (len $external.brokers) $replicas) }}
  {{- end }}
  {{- if and $external.loadBalancerSourceRanges (ne $external.type "LoadBalancer") }}
    {{- fail "external.loadBalancerSourceRanges needs external.type=LoadBalancer" }}
  {{- end }}
  {{- $seen := list }}
  {{- range $external.brokers }}
    {{- $address := ternary (print "node port " .port) (print .host ":" .port) (eq $external.type "NodePort") }}
    {{- if has $address $seen }}
      {{- fail (printf "external.brokers has %s twice, but each broker needs its own" $address) }}
    {{- end }}
    {{- $seen = append $seen $address }}
  {{- end }}
{{- end }}

{{- with .Values.monitoring.podMonitor }}
  {{- $isOpen := eq (get $.Values.config "odradek.http.metrics.access") "open" }}
  {{- if and .enabled $.Values.sasl.enabled (not .existingSecret) (not $isOpen) }}
    {{- fail "with SASL, Prometheus needs monitoring.podMonitor.existingSecret, or odradek.http.metrics.access=open in config" }}
  {{- end }}
{{- end }}

{{- $config := include "odradek.userConfig" . | fromJson }}
{{- $reserved := list "advertised.listeners" "metadata.log.dir" "odradek.cluster.postgres.url" }}
{{- if $isCluster }}
  {{- $reserved = concat $reserved (list "node.id" "broker.id") }}
{{- end }}
{{- range include "odradek.managedConfig" . | fromYaml | keys | concat $reserved | sortAlpha }}
  {{- if hasKey $config . }}
    {{- fail (printf "the chart derives %s from its other values: remove it from config and extraEnv" .) }}
  {{- end }}
{{- end }}
{{- range $key, $_ := $config }}
  {{- if and (regexMatch `^(listener\.name\.[^.]+\.)?ssl\.` $key) (not $.Values.tls.enabled) }}
    {{- fail (printf "%s has no effect without tls.enabled=true" $key) }}
  {{- else if and (regexMatch `^(listener\.name\..+\.|odradek\.)?sasl\.` $key) (not $.Values.sasl.enabled) }}
    {{- fail (printf "%s has no effect without sasl.enabled=true" $key) }}
  {{- end }}
{{- end }}
{{- if and (eq (get $config "listener.name.client.ssl.client.auth") "required") (not .Values.sasl.enabled) }}
  {{- fail "listener.name.client.ssl.client.auth does not protect the other ports: set ssl.client.auth instead, or sasl.enabled" }}
{{- end }}

{{- $storeUrl := .Values.cluster.objectStoreUrl | default (get $config "odradek.object.store.url") | trim }}
{{- if hasPrefix "file:" (lower $storeUrl) }}
  {{- $directory := print (clean (urlParse $storeUrl).path) "/" }}
  {{- $isPersistent := and (not $isCluster) (hasPrefix "/var/lib/kafka/data/" $directory) }}
  {{- range $mount := .Values.extraVolumeMounts }}
    {{- range $.Values.extraVolumes }}
      {{- if and (eq .name $mount.name) (hasPrefix (print (clean $mount.mountPath) "/") $directory) }}
        {{- $isPersistent = not (empty (omit . "name" "emptyDir" "ephemeral")) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if not $isPersistent }}
    {{- fail (printf "the records in %s would be lost with the pod: mount a persistent volume there with extraVolumes and extraVolumeMounts" $storeUrl) }}
  {{- end }}
{{- end }}
