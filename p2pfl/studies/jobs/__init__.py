"""The jobs of studies: their description, their store at a site, and the interface by which they run."""
