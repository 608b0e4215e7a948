//! The record of the one cluster that may change a target.
//!
//! It protects against mistakes, such as two clusters that prune the same backups. It is no lock: a
//! job that has passed the check continues until its cluster cancels it.

use serde::{Deserialize, Serialize};

use crate::error::optional;
use crate::store::SMALL_OBJECT;
use crate::{Error, ErrorKind, Result, Target};

const RECORD: &str = "writer.json";
/// Bounds the text that a record can put into messages.
const WRITER_CHARS_MAX: usize = 200;

/// The changes that a [`Target`] may make.
#[derive(Debug, Clone, Default)]
pub enum Access {
    /// All, whatever the target records.
    #[default]
    Unchecked,
    /// None.
    ReadOnly,
    /// All, unless the target records another writer than this one.
    Writer(String),
}

#[derive(Serialize, Deserialize)]
struct Record {
    writer: String,
}

impl Target {
    /// Restricts the changes that this client makes.
    pub fn with_access(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// The recorded writer, in printable ASCII. A damaged record names a writer that no cluster is.
    pub async fn writer(&self) -> Result<Option<String>> {
        let json = optional(self.check_store.get(RECORD, SMALL_OBJECT).await)?;
        Ok(json.map(|json| match serde_json::from_slice::<Record>(&json) {
            Ok(Record { writer }) if !writer.is_empty() => {
                writer.escape_default().take(WRITER_CHARS_MAX).collect()
            }
            _ => format!("unknown ({RECORD} is damaged)"),
        }))
    }

    /// Records `writer`, in place of any other.
    pub async fn set_writer(&self, writer: &str) -> Result<()> {
        self.check_marker(&*self.check_store, self.master).await?;
        let record = Record { writer: writer.to_owned() };
        let json = serde_json::to_string(&record).expect("a record is plain data") + "\n";
        self.check_store.put(RECORD, vec![json.into()]).await
    }

    /// Why this client may not change the target; `None` if it may.
    pub(crate) async fn write_refusal(&self) -> Result<Option<String>> {
        Ok(match &self.access {
            Access::Unchecked => None,
            Access::ReadOnly => Some("this cluster only reads the target".to_owned()),
            Access::Writer(own) => {
                // Jobs outlast a restart of the server, so this read must too.
                let patient = Self { check_store: self.store.clone(), ..self.clone() };
                let other = patient.writer().await?.filter(|writer| writer != own);
                other.map(|writer| format!("the cluster {writer} has taken over the target"))
            }
        })
    }

    pub(crate) async fn require_writable(&self) -> Result<()> {
        let Some(why) = self.write_refusal().await? else { return Ok(()) };
        let problem = format!("{why}: see vpsctl cluster take-over --help");
        Err(Error::new(ErrorKind::Rejected, problem).about(&self.name))
    }
}
