"""HTTP: routes, bodies, responses, forwarding to the leader."""
