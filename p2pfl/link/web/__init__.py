"""Links over WebSockets, and the HTTP around them."""
