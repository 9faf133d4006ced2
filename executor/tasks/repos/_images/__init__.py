"""A folder of images: finding a row's image in it, filling it, and trying each row's true fix."""
