"""What commands do differently on Linux, macOS and Windows."""
