//! `/logs/`: the files below the node's log directory.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use axum::body::Body;
use axum::extract::{self, Query, State};
use axum::response::{Html, IntoResponse, Response};
use http::{StatusCode, header};
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

use super::error::HttpError;
use super::{QueryPairs, ServerState};
use crate::stats;

const READ_BYTES: usize = 64 << 10;

#[derive(Debug)]
enum Found {
    /// A regular file, and its length.
    File(File, u64),
    /// The names in a directory, those of directories with a trailing slash.
    Directory(Vec<String>),
}

pub(super) async fn get(
    State(state): State<ServerState>,
    path: Option<extract::Path<String>>,
    Query(query): Query<QueryPairs>,
) -> Result<Response, HttpError> {
    if query.iter().any(|(key, _)| key == "query") {
        return Err(HttpError(
            StatusCode::NOT_IMPLEMENTED,
            "log queries are not supported; name a file, or use journalctl on the node\n".into(),
        ));
    }
    let path = path.map(|path| path.0).unwrap_or_default();
    let found = stats::blocking(&state.context, move |context| open(&context.config.node_logs_dir, &path)).await;
    // One answer for all failures, so that it does not tell which files exist outside.
    Ok(match found.map_err(|_| HttpError::not_found("404 page not found"))? {
        Found::Directory(names) => Html(listing(&names)).into_response(),
        Found::File(file, length) => {
            let body = Body::from_stream(ReaderStream::with_capacity(tokio::fs::File::from(file).take(length), READ_BYTES));
            ([(header::CONTENT_TYPE, "text/plain; charset=utf-8"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")], body).into_response()
        }
    })
}

/// Links are followed, since those in `containers` are absolute. What counts is where the opened file is, which cannot change afterwards.
fn open(root: &Path, path: &str) -> io::Result<Found> {
    let root = root.canonicalize()?;
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let handle = File::from(openat2(AT_FDCWD, &root.join(path.trim_start_matches('/')), how)?);
    let (opened, metadata) = (format!("/proc/self/fd/{}", handle.as_raw_fd()), handle.metadata()?);
    if path.split('/').any(|part| part == "..") || !std::fs::read_link(&opened)?.starts_with(&root) {
        return Err(io::ErrorKind::NotFound.into());
    }
    if metadata.is_file() {
        return Ok(Found::File(File::open(&opened)?, metadata.len()));
    }
    let name = |entry: std::fs::DirEntry| {
        format!("{}{}", entry.file_name().display(), if entry.file_type().is_ok_and(|kind| kind.is_dir()) { "/" } else { "" })
    };
    let mut names: Vec<String> = std::fs::read_dir(&opened)?.flatten().map(name).collect();
    names.sort();
    Ok(Found::Directory(names))
}

fn listing(names: &[String]) -> String {
    let link = |name: &String| {
        let target = url::form_urlencoded::byte_serialize(name.as_bytes()).collect::<String>().replace('+', "%20").replace("%2F", "/");
        format!("<a href=\"{target}\">{}</a>\n", name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"))
    };
    format!("<pre>\n{}</pre>\n", names.iter().map(link).collect::<String>())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_regular_files_and_directories_below_the_root_are_served() {
        let directory = tempfile::tempdir().unwrap();
        let (root, outside) = (directory.path().join("log"), directory.path().join("log-other"));
        std::fs::create_dir_all(root.join("pods")).unwrap();
        std::fs::write(root.join("pods/0.log"), "text").unwrap();
        std::fs::write(&outside, "text").unwrap();
        symlink(root.join("pods/0.log"), root.join("inside")).unwrap();
        symlink(&outside, root.join("outside")).unwrap();
        symlink("..", root.join("up")).unwrap();
        nix::unistd::mkfifo(&root.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert!(matches!(open(&root, "inside"), Ok(Found::File(_, 4))));
        assert!(matches!(open(&root, ""), Ok(Found::Directory(names)) if names == ["fifo", "inside", "outside", "pods/", "up"]));
        for path in ["outside", "up", "up/log-other", "../log-other", "../log/inside", "fifo", outside.to_str().unwrap()] {
            assert!(open(&root, path).is_err(), "{path}");
        }
    }
}
