//! The defaults in an image's name.

/// A name with its tag: `nginx` is `nginx:latest`.
pub(crate) fn with_tag(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    if last.contains(':') || last.contains('@') { image.to_owned() } else { format!("{image}:latest") }
}

/// An image's name as runtimes list it, with registry and tag.
pub fn full_image_name(name: &str) -> String {
    if name.starts_with("sha256:") {
        return name.to_owned();
    }

    let name = with_tag(name);
    let path = match name.split_once('/') {
        Some(("docker.io" | "index.docker.io", path)) => path,
        Some((first, _)) if first == "localhost" || first.contains(['.', ':']) => return name,
        _ => &name,
    };
    if path.contains('/') { format!("docker.io/{path}") } else { format!("docker.io/library/{path}") }
}
