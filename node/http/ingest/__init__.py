"""Bodies that log shippers send, converted to batches by the node that receives them."""
