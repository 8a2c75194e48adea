"""The external programs that tests need, such as PostgreSQL, SeaweedFS and the JVM."""
