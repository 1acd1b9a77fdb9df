//! File operations that the standard library lacks, or that behave differently on Windows.

#[cfg(windows)]
use crate::win32;
use std::{
    fs::{self, File, Metadata},
    io::{self, ErrorKind},
    path::Path,
    time::SystemTime,
};

/// Reads and writes at an offset. Several threads may do so at once.
///
/// On Windows these calls also move the file's cursor, so do not mix them with sequential access. Appending is safe.
pub trait FileExt {
    /// Fills `buffer` from `offset`.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

#[cfg(unix)]
impl FileExt for File {
    #[inline]
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(self, buffer, offset)
    }

    #[inline]
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(self, bytes, offset)
    }
}

#[cfg(windows)]
impl FileExt for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < buffer.len() {
            match std::os::windows::fs::FileExt::seek_read(self, &mut buffer[done..], offset + done as u64)? {
                0 => return Err(io::Error::new(ErrorKind::UnexpectedEof, "failed to fill whole buffer")),
                count => done += count,
            }
        }
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            match std::os::windows::fs::FileExt::seek_write(self, &bytes[done..], offset + done as u64)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                count => done += count,
            }
        }
        Ok(())
    }
}

/// Reads from the page cache without blocking, and returns the number of bytes read. Only Linux can do this.
#[inline]
pub fn read_cached(file: &File, into: &mut [u8], offset: u64) -> Option<usize> {
    cfg_select! {
        target_os = "linux" => {
            use rustix::io::{ReadWriteFlags, preadv2};
            preadv2(file, &mut [io::IoSliceMut::new(into)], offset, ReadWriteFlags::NOWAIT).ok()
        }
        _ => {
            let _ = (file, into, offset);
            None
        }
    }
}

/// Shortens the file at `path`, which is open for appending as `file`.
pub fn truncate_appended(file: &File, path: &Path, length: u64) -> io::Result<()> {
    // On Windows, a handle for appending lacks the right to change existing data.
    if cfg!(windows) { File::options().write(true).open(path)?.set_len(length) } else { file.set_len(length) }
}

/// Makes the creations, renames and removals in a folder durable, if its file system supports this.
///
/// SMB, FUSE and 9p do not. That is not an error, because the files themselves have still been synced.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    cfg_select! {
        unix => {
            use rustix::io::Errno;
            File::open(folder)?.sync_all().or_else(|error| match Errno::from_io_error(&error) {
                Some(Errno::INVAL | Errno::NOTSUP) => Ok(()),
                _ => Err(error),
            })
        }
        windows => {
            use windows_sys::Win32::{Foundation::*, Storage::FileSystem::FILE_APPEND_DATA};
            // Flushing needs the right to write, which a user may lack for the parent of a folder.
            let unsupported = [ERROR_ACCESS_DENIED, ERROR_INVALID_FUNCTION, ERROR_INVALID_PARAMETER, ERROR_NOT_SUPPORTED];
            match open_entry(folder, FILE_APPEND_DATA).and_then(|folder| folder.sync_all()) {
                Err(error) if unsupported.map(|code| Some(code as i32)).contains(&error.raw_os_error()) => Ok(()),
                synced => synced,
            }
        }
    }
}

/// Opens a file or a folder with exactly the given access rights.
#[cfg(windows)]
pub(crate) fn open_entry(path: &Path, access: u32) -> io::Result<File> {
    use std::os::windows::fs::OpenOptionsExt;
    use windows_sys::Win32::Storage::FileSystem::FILE_FLAG_BACKUP_SEMANTICS;
    File::options().access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

/// Sets the modification time of a file or a folder.
pub fn set_modified(path: &Path, time: SystemTime) -> io::Result<()> {
    cfg_select! {
        unix => File::open(path)?.set_modified(time),
        windows => open_entry(path, windows_sys::Win32::Storage::FileSystem::FILE_WRITE_ATTRIBUTES)?.set_modified(time),
    }
}

/// Renames a file or a folder, and replaces a file at `to`.
///
/// Windows refuses while a virus scanner or an indexer has either open, so there it tries for up to two seconds.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    #[cfg(windows)]
    for attempt in 0..11 {
        use windows_sys::Win32::Foundation::{ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION};
        let in_use = [ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION].map(|code| Some(code as i32));
        match fs::rename(&from, &to) {
            Err(error) if in_use.contains(&error.raw_os_error()) => {
                std::thread::sleep(std::time::Duration::from_millis(1 << attempt));
            }
            renamed => return renamed,
        }
    }
    fs::rename(from, to)
}

/// Renames a file unless `to` exists. NFS and FUSE cannot do this, and return an error.
pub fn rename_without_replacing(from: &Path, to: &Path) -> io::Result<()> {
    cfg_select! {
        unix => {
            use rustix::fs::{CWD, RenameFlags, renameat_with};
            Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
        }
        windows => {
            let (from, to) = (win32::wide_path(from)?, win32::wide_path(to)?);
            // SAFETY: both names end with a zero.
            #[allow(unsafe_code, reason = "the standard library always replaces")]
            win32::check(unsafe { windows_sys::Win32::Storage::FileSystem::MoveFileExW(from.as_ptr(), to.as_ptr(), 0) })
        }
    }
}

/// Creates a symbolic link to a file that need not exist yet. On Windows this needs a privilege.
pub fn symlink_file(target: &Path, link: &Path) -> io::Result<()> {
    cfg_select! {
        unix => std::os::unix::fs::symlink(target, link),
        windows => std::os::windows::fs::symlink_file(target, link)
            .and_then(|()| link.read_link().map(drop))
            .map_err(|error| {
                let text = format!("{error}; on Windows, a symbolic link needs Developer Mode or an administrator");
                io::Error::new(error.kind(), text)
            }),
    }
}

/// Makes an existing file readable at `link`. A relative `target` starts at the link's folder.
///
/// This is a symbolic link. On Windows it is a hard link or else a copy, because neither needs a privilege.
pub fn link_file(target: &Path, link: &Path) -> io::Result<()> {
    if cfg!(unix) {
        return symlink_file(target, link);
    }
    let target = std::path::absolute(link.parent().unwrap_or(link).join(target))?;
    match fs::hard_link(&target, link) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            let create = |path: &Path| crate::access::create_new(path, 0o600);
            let mut copy = tempfile::Builder::new().make_in(link.parent().unwrap_or(link), create)?;
            crate::access::copy_permissions(&target, copy.as_file())?;
            io::copy(&mut File::open(&target)?, &mut copy)?;
            Ok(copy.persist_noclobber(link).map(drop)?)
        }
        linked => linked,
    }
}

/// Makes a folder readable at `link`, as a symbolic link or a Windows junction. A relative `target` starts at the link's
/// folder.
pub fn link_folder(target: &Path, link: &Path) -> io::Result<()> {
    cfg_select! {
        unix => std::os::unix::fs::symlink(target, link),
        windows => junction::create(link.parent().unwrap_or(link).join(target), link),
    }
}

/// Removes what [`link_folder`] created, and leaves its target.
pub fn remove_folder_link(link: &Path) -> io::Result<()> {
    if cfg!(windows) { fs::remove_dir(link) } else { fs::remove_file(link) }
}

/// Creates a file without a name, which disappears when it is closed. `label` only helps to debug.
///
/// On Linux it is held in memory. Elsewhere it is in the user's temporary folder, and no other user can open it.
pub fn anonymous_file(label: &str) -> io::Result<File> {
    cfg_select! {
        target_os = "linux" => Ok(rustix::fs::memfd_create(label, rustix::fs::MemfdFlags::CLOEXEC)?.into()),
        _ => {
            let _ = label;
            tempfile::tempfile()
        }
    }
}

/// Reserves disk space for the first `length` bytes of a file. Returns false if the system cannot do this.
pub fn allocate(file: &File, length: u64) -> io::Result<bool> {
    cfg_select! {
        target_os = "linux" => match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, length) {
            Err(rustix::io::Errno::OPNOTSUPP) => Ok(false),
            allocated => Ok(allocated.map(|()| true)?),
        },
        _ => {
            let _ = (file, length);
            Ok(false)
        }
    }
}

/// The size of a file system in bytes.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct DiskSpace {
    /// What this user may still write.
    pub free: u64,
    /// The capacity.
    pub total: u64,
}

/// Returns the size of the file system that holds `folder`.
pub fn disk_space(folder: &Path) -> io::Result<DiskSpace> {
    cfg_select! {
        unix => {
            let disk = rustix::fs::statvfs(folder)?;
            let [free, total] = [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize));
            Ok(DiskSpace { free, total })
        }
        windows => {
            use windows_sys::Win32::Storage::FileSystem::GetDiskFreeSpaceExW;
            // The name of a network share must end with a separator.
            let (name, mut free, mut total) = (win32::wide(std::path::absolute(folder)?.join(""))?, 0, 0);
            // SAFETY: the name ends with a zero, and the last result is optional.
            #[allow(unsafe_code, reason = "the standard library has no such call")]
            win32::check(unsafe {
                GetDiskFreeSpaceExW(name.as_ptr(), &raw mut free, &raw mut total, std::ptr::null_mut())
            })?;
            Ok(DiskSpace { free, total })
        }
    }
}

/// The codes for a full disk, an oversized file and an exhausted quota.
#[cfg(unix)]
const NO_SPACE: &[i32] = {
    use rustix::io::Errno;
    &[Errno::NOSPC.raw_os_error(), Errno::FBIG.raw_os_error(), Errno::DQUOT.raw_os_error()]
};
/// `ERROR_DISK_FULL`, `ERROR_HANDLE_DISK_FULL`, `ERROR_FILE_TOO_LARGE` and `ERROR_DISK_QUOTA_EXCEEDED`.
#[cfg(windows)]
const NO_SPACE: &[i32] = &[112, 39, 223, 1295];

/// Returns the system's error for a full disk.
pub fn disk_full_error() -> io::Error {
    io::Error::from_raw_os_error(NO_SPACE[0])
}

/// Returns whether an error message quotes one of the system's errors for a lack of space.
pub fn mentions_lack_of_space(message: &str) -> bool {
    // Allowed text match: the text of the operating system's error.
    NO_SPACE.iter().any(|code| message.contains(&format!("os error {code})")))
}

/// Identifies a file or a folder on this machine, whatever its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileId {
    volume: u64,
    index: u64,
}

impl FileId {
    /// Returns the identity of an open file.
    pub fn from_file(file: &File) -> io::Result<Self> {
        cfg_select! {
            unix => Ok(FileVersion::new(Path::new(""), &file.metadata()?).id),
            windows => Ok(inspect(file)?.0),
        }
    }

    /// Returns the file's number on its volume, which is the inode on Unix.
    pub fn index(self) -> u64 {
        self.index
    }
}

/// The state of a file. It differs after the file is replaced or written to, even if the size is the same and the
/// modification time is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileVersion {
    id: FileId,
    length: u64,
    /// The modification time and the change time, in the system's units.
    times: [i64; 4],
}

impl FileVersion {
    /// Returns the version of the file or folder at `path`, given its metadata. Only Windows needs the path.
    pub fn new(path: &Path, metadata: &Metadata) -> Self {
        cfg_select! {
            unix => {
                use std::os::unix::fs::MetadataExt;
                let _ = path;
                let times = [metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec()];
                Self { id: FileId { volume: metadata.dev(), index: metadata.ino() }, length: metadata.len(), times }
            }
            windows => {
                use std::{hash::{BuildHasher, BuildHasherDefault, DefaultHasher}, os::windows::fs::MetadataExt};
                // Some network drives number no files. Equal identities would make different folders look like one.
                let found = open_entry(path, 0).and_then(|file| inspect(&file)).ok().filter(|(id, _)| id.index != 0);
                let (id, changed) = found.unwrap_or_else(|| {
                    let name = path.canonicalize().unwrap_or_else(|_| path.to_owned());
                    (FileId { volume: u64::MAX, index: BuildHasherDefault::<DefaultHasher>::new().hash_one(name) }, 0)
                });
                Self { id, length: metadata.len(), times: [metadata.last_write_time() as i64, 0, changed, 0] }
            }
        }
    }

    /// Reads the version of the file or folder at `path`, following links.
    pub fn read(path: &Path) -> io::Result<Self> {
        Ok(Self::new(path, &fs::metadata(path)?))
    }

    /// Returns the identity of the file.
    pub fn id(&self) -> FileId {
        self.id
    }

    /// Returns the version as numbers, for hashing.
    pub fn to_numbers(&self) -> [u64; 7] {
        let [a, b, c, d] = self.times.map(i64::cast_unsigned);
        [self.id.volume, self.id.index, self.length, a, b, c, d]
    }
}

/// Returns the identity and the change time of an open file.
#[cfg(windows)]
#[allow(unsafe_code, reason = "the standard library's accessors are unstable")]
fn inspect(file: &File) -> io::Result<(FileId, i64)> {
    use std::os::windows::io::AsRawHandle;
    use windows_sys::Win32::Storage::FileSystem::{
        BY_HANDLE_FILE_INFORMATION, FILE_BASIC_INFO, FileBasicInfo, GetFileInformationByHandle,
        GetFileInformationByHandleEx,
    };
    let (mut general, mut times) = (BY_HANDLE_FILE_INFORMATION::default(), FILE_BASIC_INFO::default());
    let (handle, size) = (file.as_raw_handle(), size_of_val(&times) as u32);
    // SAFETY: the handle is open, and each call fills a structure of the type and size that it expects.
    unsafe {
        win32::check(GetFileInformationByHandle(handle, &raw mut general))?;
        win32::check(GetFileInformationByHandleEx(handle, FileBasicInfo, (&raw mut times).cast(), size))?;
    }
    let index = (u64::from(general.nFileIndexHigh) << 32) | u64::from(general.nFileIndexLow);
    Ok((FileId { volume: general.dwVolumeSerialNumber.into(), index }, times.ChangeTime))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{io::Write, time::Duration};

    #[test]
    fn positioned_access_reaches_any_offset_and_reports_the_end() {
        let file = anonymous_file("test").unwrap();
        file.write_all_at(b"world", 6).unwrap();
        file.write_all_at(b"hello ", 0).unwrap();
        let mut bytes = [0; 7];
        file.read_exact_at(&mut bytes, 3).unwrap();
        assert_eq!(&bytes, b"lo worl");
        assert_eq!(file.read_exact_at(&mut bytes, 5).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn appending_continues_after_a_positioned_read_and_a_truncation() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let mut file = crate::access::open_for_appending(&path, 0o600).unwrap();
        file.write_all(b"whole\nhal").unwrap();
        file.read_exact_at(&mut [0], 0).unwrap();
        truncate_appended(&file, &path, 6).unwrap();
        file.write_all(b"next\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"whole\nnext\n");
    }

    #[test]
    fn a_folder_can_be_synced_touched_and_measured() {
        let folder = tempfile::tempdir().unwrap();
        sync_folder(folder.path()).unwrap();
        assert_eq!(sync_folder(&folder.path().join("none")).unwrap_err().kind(), ErrorKind::NotFound);
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000);
        set_modified(folder.path(), time).unwrap();
        assert_eq!(folder.path().metadata().unwrap().modified().unwrap(), time);
        let space = disk_space(folder.path()).unwrap();
        assert!(0 < space.free && space.free <= space.total, "{space:?}");
    }

    /// Syncing a folder in /proc returns EINVAL.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_folder_that_cannot_be_synced_is_not_an_error() {
        let folder = Path::new("/proc/self");
        assert_eq!(File::open(folder).unwrap().sync_all().unwrap_err().kind(), ErrorKind::InvalidInput);
        sync_folder(folder).unwrap();
    }

    #[test]
    fn only_one_kind_of_rename_replaces_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let [a, b, c] = ["a", "b", "c"].map(|name| folder.path().join(name));
        fs::write(&a, "a").and_then(|()| fs::write(&b, "b")).unwrap();
        assert_eq!(rename_without_replacing(&a, &b).unwrap_err().kind(), ErrorKind::AlreadyExists);
        rename_without_replacing(&a, &c).unwrap();
        rename(&c, &b).unwrap();
        assert_eq!(fs::read(&b).unwrap(), b"a");
    }

    #[test]
    fn a_link_resolves_a_relative_target_and_is_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let link = folder.path().join("inner/link");
        fs::create_dir(folder.path().join("inner")).unwrap();
        fs::write(folder.path().join("blob"), "content").unwrap();
        link_file(Path::new("../blob"), &link).unwrap();
        assert_eq!(fs::read(&link).unwrap(), b"content");
        assert_eq!(link_file(Path::new("../blob"), &link).unwrap_err().kind(), ErrorKind::AlreadyExists);
    }

    #[test]
    fn removing_a_folder_link_keeps_its_target() {
        let folder = tempfile::tempdir().unwrap();
        let [target, link] = ["rows", "current"].map(|name| folder.path().join(name));
        fs::create_dir(&target).and_then(|()| fs::write(target.join("file"), "1")).unwrap();
        link_folder(Path::new("rows"), &link).unwrap();
        assert_eq!(fs::read(link.join("file")).unwrap(), b"1");
        remove_folder_link(&link).unwrap();
        assert!(!link.exists() && target.join("file").exists());
    }

    #[test]
    fn a_replaced_file_has_another_version_despite_equal_size_and_time() {
        let folder = tempfile::tempdir().unwrap();
        let [path, other] = ["table", "other"].map(|name| folder.path().join(name));
        fs::write(&path, "1").and_then(|()| fs::write(&other, "2")).unwrap();
        let before = FileVersion::read(&path).unwrap();
        assert_eq!(before, FileVersion::read(&path).unwrap());
        assert_eq!(before.id(), FileId::from_file(&File::open(&path).unwrap()).unwrap());
        set_modified(&other, path.metadata().unwrap().modified().unwrap()).unwrap();
        rename(&other, &path).unwrap();
        assert_ne!(before.id(), FileVersion::read(&path).unwrap().id());
    }

    #[test]
    fn a_full_disk_is_recognised_by_kind_and_by_text() {
        assert_eq!(disk_full_error().kind(), ErrorKind::StorageFull);
        assert!(mentions_lack_of_space(&format!("vector 7: {}", disk_full_error())));
        assert!(!mentions_lack_of_space(&io::Error::from_raw_os_error(2).to_string()));
    }
}
