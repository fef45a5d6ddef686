//! `runtime.v1.ImageService` and Skiff's extension of it.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api_machinery::clock::Clock;
use api_machinery::{literal_json, untrusted_json};
use cri::messages::*;
use grpc::{Service, Status};

use crate::error::Error;
use crate::manifest::{ImageConfig, parse_json};
use crate::records::ImageRecord;
use crate::reference::Reference;
use crate::store::Store;

/// A status travels in a header, and ends up in a pod's events.
const MAX_MESSAGE_CHARACTERS: usize = 2048;

impl Store {
    /// Adds the methods for images to a gRPC service.
    #[must_use]
    pub fn add_methods(&self, service: Service) -> Service {
        service
            .unary("/runtime.v1.ImageService/ListImages", self.bind(list_images))
            .unary("/runtime.v1.ImageService/ImageStatus", self.bind(image_status))
            .unary("/runtime.v1.ImageService/PullImage", self.bind(pull_image))
            .unary("/runtime.v1.ImageService/RemoveImage", self.bind(remove_image))
            .unary("/runtime.v1.ImageService/ImageFsInfo", self.bind(image_fs_info))
            .unary(IMPORT_ARCHIVE_METHOD, self.bind(import_archive))
            .unary(FIND_LAYERS_METHOD, self.bind(find_layers))
            .unary(IMPORT_LAYERS_METHOD, self.bind(import_layers))
            .unary(PULL_PROGRESS_METHOD, self.bind(pull_progress))
    }

    fn bind<Q, F>(&self, method: fn(Store, Q) -> F) -> impl Fn(Q) -> F + use<Q, F> {
        let store = self.clone();
        move |request| method(store.clone(), request)
    }
}

async fn list_images(store: Store, request: ListImagesRequest) -> Result<ListImagesResponse, Status> {
    let name = request.filter.and_then(|filter| filter.image).unwrap_or_default().image;
    let images = match store.catalog.find_image(&name) {
        _ if name.is_empty() => store.catalog.list_images(),
        Err(Error::ImageNotFound(_)) => Vec::new(),
        found => vec![found?],
    };
    Ok(ListImagesResponse { images: images.iter().map(|image| describe_image(image)).collect() })
}

async fn image_status(store: Store, request: ImageStatusRequest) -> Result<ImageStatusResponse, Status> {
    let image = match store.catalog.find_image(&request.image.unwrap_or_default().image) {
        Err(Error::ImageNotFound(_)) => return Ok(ImageStatusResponse::default()),
        found => found?,
    };

    let mut info = StringMap::new();
    if request.verbose {
        let bytes = store.catalog.read_config(&image.id)?.bytes;
        // Go's rules are more lenient, but their decoder would misread the key.
        let config = if untrusted_json::has_reserved_key(&bytes) {
            literal_json::from_slice(&bytes)
                .map_err(|cause| Error::InvalidJson { what: "image configuration", cause })?
        } else {
            parse_json("image configuration", &bytes)?
        };

        let details = serde_json::json!({"chainID": image.layers.last(), "imageSpec": config});
        info.insert("info".to_owned(), details.to_string());
    }
    Ok(ImageStatusResponse { image: Some(describe_image(&image)), info })
}

async fn pull_image(store: Store, request: PullImageRequest) -> Result<PullImageResponse, Status> {
    let name = request.image.unwrap_or_default().image;
    match store.pull(&name, request.auth.as_ref()).await {
        Ok(image_ref) => Ok(PullImageResponse { image_ref }),
        Err(error) => Err(status_of(&error, &format!("failed to pull and unpack image {name:?}: {error}"))),
    }
}

async fn remove_image(store: Store, request: RemoveImageRequest) -> Result<RemoveImageResponse, Status> {
    store.remove(&request.image.unwrap_or_default().image).await?;
    Ok(RemoveImageResponse {})
}

async fn image_fs_info(store: Store, _: ImageFsInfoRequest) -> Result<ImageFsInfoResponse, Status> {
    let used = store.catalog.disk_usage();
    let usage = FilesystemUsage {
        timestamp: Clock::system().now().as_nanosecond().try_into().unwrap_or(i64::MAX),
        fs_id: Some(FilesystemIdentifier {
            mountpoint: store.catalog.layout.root.to_string_lossy().into_owned(),
        }),
        used_bytes: Some(UInt64Value { value: used.bytes }),
        inodes_used: Some(UInt64Value { value: used.inodes }),
    };
    // Without a container file system, a kubelet takes it to be that of the images.
    Ok(ImageFsInfoResponse { image_filesystems: vec![usage], container_filesystems: Vec::new() })
}

async fn import_archive(
    store: Store,
    request: ImportArchiveRequest,
) -> Result<ImportArchiveResponse, Status> {
    let names = store.import_archive(Path::new(OsStr::from_bytes(&request.path))).await?;
    Ok(ImportArchiveResponse { names })
}

async fn find_layers(store: Store, request: FindLayersRequest) -> Result<FindLayersResponse, Status> {
    let layers = ImageConfig::parse(request.config)?.layers;
    let present = layers.iter().map(|layer| store.catalog.hold_layer(&layer.chain_id).is_some()).collect();
    Ok(FindLayersResponse { present })
}

async fn import_layers(store: Store, request: ImportLayersRequest) -> Result<ImportLayersResponse, Status> {
    let names = request.names.iter().map(|name| Reference::parse(name)).collect::<Result<_, _>>()?;
    let file = |path: &Vec<u8>| (!path.is_empty()).then(|| PathBuf::from(OsStr::from_bytes(path)));
    let files = request.paths.iter().map(file).collect();
    store.import_layers(ImageConfig::parse(request.config)?, files, names).await?;
    Ok(ImportLayersResponse {})
}

async fn pull_progress(store: Store, request: PullProgressRequest) -> Result<PullProgressResponse, Status> {
    Ok(store.pull_progress(&request.image)?)
}

fn describe_image(image: &ImageRecord) -> Image {
    // The kubelet checks `runAsNonRoot` with these. The group does not matter to it.
    let user = image.user.split(':').next().unwrap_or_default();
    let uid = user.parse().ok().map(|value| Int64Value { value });

    Image {
        id: image.id.to_string(),
        repo_tags: image.repo_tags().cloned().collect(),
        repo_digests: image.repo_digests().cloned().collect(),
        size: image.bytes,
        uid,
        username: if uid.is_some() { String::new() } else { user.to_owned() },
        ..Image::default()
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        status_of(&error, &error.to_string())
    }
}

fn status_of(error: &Error, message: &str) -> Status {
    // Libraries quote parts of an image in their errors.
    let printable = message.chars().map(|letter| if letter.is_control() { ' ' } else { letter });
    let message: String = printable.take(MAX_MESSAGE_CHARACTERS).collect();

    match error {
        _ if error.is_not_found() => Status::not_found(message),
        Error::InvalidReference { .. } | Error::InvalidDigest | Error::AmbiguousId(_) => {
            Status::invalid_argument(message)
        }
        _ => Status::unknown(message),
    }
}
