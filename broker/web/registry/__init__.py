"""The REST API of the schema registry, which is that of Confluent Schema Registry."""
