"""Programs that make the reference, the site and the packages. They are not in the wheel."""
