"""Read handling shared by all protocols: consistency levels, and pages of records."""
