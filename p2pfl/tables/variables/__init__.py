"""Arithmetic on the columns of one site, whose results all sites can add up."""
