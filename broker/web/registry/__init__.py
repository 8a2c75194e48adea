"""The REST API of the schema registry, which is compatible with Confluent Schema Registry."""
