"""The remote tier of a cluster: uploading, downloading, merging and deleting the segments in its catalog."""
