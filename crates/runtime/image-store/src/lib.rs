//! Pulls, imports, unpacks and removes container images.
