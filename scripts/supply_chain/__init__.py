"""What is installed and run: the dependencies of the package, and the digests of images."""
