//! The methods of [`Path`] that access the file system.

use std::io::Result;
use std::path::{Path, PathBuf};

use crate::fs::{self, Metadata, ReadDir};

/// Each method runs [in place](crate::in_place). They need names of their own, since those of [`Path`] would take precedence.
pub trait PathExt {
    /// [`Path::exists`]
    fn is_present(&self) -> bool;
    /// [`Path::try_exists`]
    fn try_is_present(&self) -> Result<bool>;
    /// [`Path::is_dir`]
    fn is_directory(&self) -> bool;
    /// [`Path::is_file`]
    fn is_regular_file(&self) -> bool;
    /// [`Path::is_symlink`]
    fn is_link(&self) -> bool;
    /// [`Path::metadata`]
    fn stat(&self) -> Result<Metadata>;
    /// [`Path::symlink_metadata`]
    fn lstat(&self) -> Result<Metadata>;
    /// [`Path::canonicalize`]
    fn real_path(&self) -> Result<PathBuf>;
    /// [`Path::read_link`]
    fn link_target(&self) -> Result<PathBuf>;
    /// [`Path::read_dir`]
    fn entries(&self) -> Result<ReadDir>;
}

impl PathExt for Path {
    fn is_present(&self) -> bool {
        self.stat().is_ok()
    }

    fn try_is_present(&self) -> Result<bool> {
        fs::exists(self)
    }

    fn is_directory(&self) -> bool {
        self.stat().is_ok_and(|found| found.is_dir())
    }

    fn is_regular_file(&self) -> bool {
        self.stat().is_ok_and(|found| found.is_file())
    }

    fn is_link(&self) -> bool {
        self.lstat().is_ok_and(|found| found.is_symlink())
    }

    fn stat(&self) -> Result<Metadata> {
        fs::metadata(self)
    }

    fn lstat(&self) -> Result<Metadata> {
        fs::symlink_metadata(self)
    }

    fn real_path(&self) -> Result<PathBuf> {
        fs::canonicalize(self)
    }

    fn link_target(&self) -> Result<PathBuf> {
        fs::read_link(self)
    }

    fn entries(&self) -> Result<ReadDir> {
        fs::read_dir(self)
    }
}
