"""The global models that the folder of a script keeps."""
