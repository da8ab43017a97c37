"""The framed protocol: appends and subscribers without HTTP, on the same port."""
