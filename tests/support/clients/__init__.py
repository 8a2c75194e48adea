"""Raw protocol clients, adapters for stock clients, and the applications that tests run."""
