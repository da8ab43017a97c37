"""The checks of a simulated run against the product's guarantees."""
