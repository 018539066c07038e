"""The back end among peers: turns a script's calls and rounds into those of the protocol in peer_protocol/."""
