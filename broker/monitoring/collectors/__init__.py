"""Declares every exported metric, together with the function that reads it. `metrics/table.py` explains the form.

`odradek_*` metrics have no equivalent in Kafka. The others have the names that the Prometheus JMX exporter gives to
Kafka's MBeans, or those of kafka_exporter, so that public dashboards work.

The number of series is bounded: label values either come from the broker (API names, listeners, hosted topics) or, if
clients choose them (client ids, group ids), are limited in number.
"""
