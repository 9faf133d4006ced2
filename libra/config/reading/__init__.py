"""Building blocks for loading configs: the tree, value provenance, shorthand keys and examples."""
