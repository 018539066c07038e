"""Encrypted links over any message socket: handshake, records and interrupted transfers."""
