"""The parameters of the client's methods: their signatures, validation and conversion."""
