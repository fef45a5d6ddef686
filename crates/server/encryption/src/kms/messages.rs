//! The messages of the KMS v2 API, and the stored form of a value.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Takes an empty message and returns a [`StatusResponse`].
pub const STATUS: &str = "/v2.KeyManagementService/Status";
/// Takes an [`EncryptRequest`] and returns an [`EncryptResponse`].
pub const ENCRYPT: &str = "/v2.KeyManagementService/Encrypt";
/// Takes a [`DecryptRequest`] and returns a [`DecryptResponse`].
pub const DECRYPT: &str = "/v2.KeyManagementService/Decrypt";

/// A plugin's health.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct StatusResponse {
    /// `v2` or `v2beta1`.
    #[prost(string, tag = "1")]
    pub version: String,
    /// `ok` if the plugin is healthy.
    #[prost(string, tag = "2")]
    pub healthz: String,
    /// The key that encrypts now.
    #[prost(string, tag = "3")]
    pub key_id: String,
}

/// A request to encrypt a seed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct EncryptRequest {
    /// The seed.
    #[prost(bytes = "vec", tag = "1")]
    pub plaintext: Vec<u8>,
    /// Identifies the request in logs.
    #[prost(string, tag = "2")]
    pub uid: String,
}

/// An encrypted seed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct EncryptResponse {
    /// The encrypted bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub ciphertext: Vec<u8>,
    /// The key that encrypted them.
    #[prost(string, tag = "2")]
    pub key_id: String,
    /// Further data that the plugin needs to decrypt them.
    #[prost(btree_map = "string, bytes", tag = "3")]
    pub annotations: BTreeMap<String, Vec<u8>>,
}

/// A request to decrypt what an [`EncryptResponse`] held.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DecryptRequest {
    /// The encrypted bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub ciphertext: Vec<u8>,
    /// Identifies the request in logs.
    #[prost(string, tag = "2")]
    pub uid: String,
    /// The key that encrypted them.
    #[prost(string, tag = "3")]
    pub key_id: String,
    /// The annotations of the response.
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub annotations: BTreeMap<String, Vec<u8>>,
}

/// A decrypted seed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DecryptResponse {
    /// The seed.
    #[prost(bytes = "vec", tag = "1")]
    pub plaintext: Vec<u8>,
}

/// A stored value, after its prefix.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct EncryptedObject {
    /// The encrypted object.
    #[prost(bytes = "bytes", tag = "1")]
    pub data: Bytes,
    /// The plugin's key.
    #[prost(string, tag = "2")]
    pub key_id: String,
    /// The encrypted seed or data encryption key.
    #[prost(bytes = "vec", tag = "3")]
    pub source: Vec<u8>,
    /// The plugin's annotations.
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub annotations: BTreeMap<String, Vec<u8>>,
    /// 0 if the source is an AES-GCM key, 1 if it is a seed.
    #[prost(int32, tag = "5")]
    pub source_type: i32,
}
