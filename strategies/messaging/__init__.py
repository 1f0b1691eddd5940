"""Server-side state of the uplink and the downlink, and the requests to clients."""
