"""The console's forms. GET shows a form, and POST sends a Kafka request as the user and then redirects."""
