"""`cute drill`: runs clients under faults, and checks the responses that they got."""
