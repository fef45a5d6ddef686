"""Presents generated certificate chains to API servers, as a client and as a webhook."""
