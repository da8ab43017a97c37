"""Health checks and diagnostics, such as `cute doctor`, `cute node --check` and `cute
support-bundle`.
"""
