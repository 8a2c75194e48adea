"""The requests dashboard."""

from __future__ import annotations

from shapes import Dashboard, Panel, Query, Row, Variable, per_second, quantiles, series, time_series

LATENCY = "odradek_network_request_seconds"
REQUEST = Variable("request", f'{LATENCY}_count{{job="odradek", instance=~"$instance"}}', "request", "API")
API_FILTER = 'request=~"$request"'

BOARD = Dashboard(
    "odradek-requests",
    "Odradek: requests",
    "Request rates, latency, errors, quotas and connections.",
    (
        Row(
            "Requests",
            (
                time_series(
                    "Requests",
                    "Completed requests per second.",
                    (f"sum by (request) ({per_second(f'{LATENCY}_count', API_FILTER)})", "{{request}}"),
                    unit="reqps",
                    stacked=True,
                    width=12,
                ),
                time_series(
                    "Bytes received",
                    "Request bytes received per second.",
                    (
                        f"sum by (request) ({per_second('odradek_network_request_bytes_total', API_FILTER)})",
                        "{{request}}",
                    ),
                    unit="Bps",
                    stacked=True,
                    width=12,
                ),
            ),
        ),
        Row(
            "Latency",
            (
                time_series(
                    "Latency by API",
                    "Time from request to response, including time in purgatory.",
                    *quantiles(LATENCY, API_FILTER, by="request", legend="{{request}} "),
                    unit="s",
                    width=12,
                    height=9,
                ),
                Panel(
                    "Latency distribution",
                    "Latency heatmap for the selected APIs.",
                    (
                        Query(
                            f"sum by (le) (increase({series(f'{LATENCY}_bucket', API_FILTER)}[$__rate_interval]))",
                            "{{le}}",
                            format="heatmap",
                        ),
                    ),
                    kind="heatmap",
                    unit="s",
                    width=12,
                    height=9,
                ),
            ),
        ),
        Row(
            "Delays and buffers",
            (
                time_series(
                    "Delayed requests",
                    "Requests waiting for data (Fetch), a flush (Produce) or other members (JoinGroup).",
                    (f"sum by (request) ({series('odradek_network_waiting_requests', API_FILTER)})", "{{request}}"),
                    stacked=True,
                ),
                time_series(
                    "Wait time",
                    "Time that delayed requests waited for data, a flush or other group members.",
                    *quantiles("odradek_network_request_wait_seconds", API_FILTER, by="request", legend="{{request}} "),
                    unit="s",
                ),
                time_series(
                    "Connection buffers",
                    "Unsent response bytes and unprocessed request bytes.",
                    (f"sum({series('odradek_network_unsent_bytes')})", "unsent"),
                    (f"sum({series('odradek_network_received_bytes_held')})", "received"),
                    (f"sum({series('odradek_network_receive_buffer_bytes')})", "large requests"),
                    unit="bytes",
                ),
            ),
        ),
        Row(
            "Errors and quotas",
            (
                time_series(
                    "Error responses",
                    "Error codes returned per second. A response can contain several.",
                    (
                        f"sum by (request, error) ({per_second('odradek_network_errors_total', API_FILTER)})",
                        "{{request}} {{error}}",
                    ),
                    unit="cps",
                ),
                time_series(
                    "Failed requests",
                    "Failed: internal broker error. Malformed: not decodable. Rejected: unknown API or version.",
                    (f"sum({per_second('odradek_network_failed_requests_total')})", "failed"),
                    (f"sum({per_second('odradek_network_malformed_requests_total')})", "malformed"),
                    (f"sum({per_second('odradek_network_refused_frames_total')})", "rejected"),
                    unit="reqps",
                ),
                time_series(
                    "Quota throttle time",
                    "Throttle time per second, summed over clients, by quota type.",
                    (f"sum by (kind) ({per_second('odradek_quota_throttle_seconds_total')})", "{{kind}}"),
                    unit="s",
                ),
            ),
        ),
        Row(
            "Connections",
            (
                time_series(
                    "Connections",
                    "Open client connections.",
                    (
                        f"sum by (listener) ({series('kafka_server_socketservermetrics_connection_count')})",
                        "{{listener}}",
                    ),
                ),
                time_series(
                    "New connections",
                    "Connections accepted per second. A high rate suggests that clients do not reuse connections.",
                    (f"sum({per_second('kafka_server_socketservermetrics_connection_creation_total')})", "accepted"),
                    unit="cps",
                ),
                time_series(
                    "Fetch sessions",
                    "Incremental fetch sessions and their cached partitions.",
                    (f"sum({series('kafka_server_fetchsessioncache_numincrementalfetchsessions')})", "sessions"),
                    (
                        f"sum({series('kafka_server_fetchsessioncache_numincrementalfetchpartitionscached')})",
                        "partitions",
                    ),
                ),
            ),
        ),
        Row(
            "Schema registry",
            (
                time_series(
                    "Registry responses",
                    "Responses of the built-in schema registry by HTTP status. Empty unless it is enabled.",
                    (f"sum by (status) ({per_second('odradek_schema_registry_responses_total')})", "{{status}}"),
                    unit="reqps",
                    width=12,
                ),
                time_series(
                    "Subjects and schemas",
                    "Reported by the leader of _schemas. Skipped records are malformed records in that topic.",
                    (f"max({series('odradek_schema_registry_subjects')})", "subjects"),
                    (f"max({series('odradek_schema_registry_schemas')})", "schemas"),
                    (f"max({series('odradek_schema_registry_skipped_records')})", "skipped records"),
                    width=12,
                ),
            ),
        ),
    ),
    (REQUEST,),
)
