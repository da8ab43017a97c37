"""Campaigns for programs that use HTTP from other languages."""
