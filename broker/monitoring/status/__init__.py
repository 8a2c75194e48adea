"""The status page: reads broker state and renders it as HTML or JSON."""
