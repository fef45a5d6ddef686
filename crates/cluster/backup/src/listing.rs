//! `skiff snapshot list`.

use anyhow::Result;
use api_machinery::clock::{self, rfc3339};
use api_machinery::terminal::table;
use offload::fs::File;
use small_code::StableSort;

use crate::archive::{self, Header};
use crate::repository::Location;
use crate::s3::{Bucket, MAX_HEADERS};
use crate::save::Installation;
use crate::support::format_unix_time;
use crate::{directory, in_repository};

const UNKNOWN: &str = "<unknown>";

struct Row {
    name: String,
    created: String,
    size: String,
    encrypted: String,
    cluster: String,
    location: String,
}

/// The rows so far.
struct Listing {
    own_cluster: Option<String>,
    rows: Vec<Row>,
}

pub(crate) fn list(installation: &Installation) -> Result<()> {
    let mut listing = Listing { own_cluster: installation.cluster_id(), rows: Vec::new() };
    listing.add_directory(installation)?;
    // The others are shown even if one place fails.
    let s3_outcome = listing.add_bucket(installation);
    let repository_outcome = listing.add_repository(installation);

    let mut rows = listing.rows;
    rows.stable_sort_by(|one, other| one.created.cmp(&other.created));
    let cells = |row: Row| [row.name, row.created, row.size, row.encrypted, row.cluster, row.location];
    let heading = ["NAME", "CREATED", "SIZE", "ENCRYPTED", "CLUSTER", "LOCATION"];
    print!("{}", table(heading, &Vec::from_iter(rows.into_iter().map(cells))));
    s3_outcome.and(repository_outcome)
}

impl Listing {
    fn row(&self, name: String, size: u64, location: String, header: Option<Header>) -> Row {
        let size = size.to_string();
        let Some(header) = header else {
            let [created, encrypted, cluster] = [UNKNOWN; 3].map(str::to_owned);
            return Row { name, created, size, encrypted, cluster, location };
        };

        let encrypted = header.is_encrypted().to_string();
        let cluster = match header.cluster {
            None => "<none>".to_owned(),
            Some(id) if Some(&id) == self.own_cluster.as_ref() => "<this>".to_owned(),
            Some(id) => id,
        };
        Row { name, created: format_unix_time(header.created), size, encrypted, cluster, location }
    }

    fn add_directory(&mut self, installation: &Installation) -> Result<()> {
        let directory = installation.directory();
        for name in directory::list(&directory)? {
            let path = directory.join(&name);
            let read = || {
                let file = File::open(&path)?;
                anyhow::Ok((file.metadata()?.len(), archive::read_header(file)?))
            };

            match read() {
                Ok((size, header)) => {
                    self.rows.push(self.row(name, size, path.display().to_string(), Some(header)))
                }
                Err(error) => tracing::warn!("skipping {}: {error:#}", path.display()),
            }
        }
        Ok(())
    }

    fn add_bucket(&mut self, installation: &Installation) -> Result<()> {
        let Some(bucket) = Bucket::new(&installation.storage.s3)? else { return Ok(()) };

        for (position, object) in bucket.list()?.into_iter().enumerate() {
            let is_read = position < MAX_HEADERS && object.size > 0;
            let header = if is_read { bucket.read_header(&object.name)? } else { None };
            let uploaded = if header.is_none() { clock::parse(&object.modified) } else { None };

            let location = bucket.location(&object.name);
            let mut row = self.row(object.name, object.size, location, header);
            if let Some(uploaded) = uploaded {
                row.created = rfc3339(uploaded);
            }
            self.rows.push(row);
        }
        Ok(())
    }

    fn add_repository(&mut self, installation: &Installation) -> Result<()> {
        let Some(location) = Location::of(&installation.storage)? else { return Ok(()) };
        let repository = location.open()?;

        for (position, entry) in in_repository::list(&repository)?.into_iter().enumerate() {
            let path = in_repository::path_of(&entry.name);
            let header = if position < MAX_HEADERS { repository.read_header(&path)? } else { None };
            self.rows.push(self.row(entry.name, entry.size, format!("{}/{path}", location.name()), header));
        }
        Ok(())
    }
}
