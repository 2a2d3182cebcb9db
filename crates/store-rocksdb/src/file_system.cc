// File system wrapper for non-blocking reads and incremental writeback. See file_system.rs.

#include <fcntl.h>
#include <rocksdb/env.h>
#include <rocksdb/file_system.h>
#include <sys/uio.h>
#include <unistd.h>

#include <algorithm>
#include <mutex>

#include "handles.h"

namespace {

using namespace rocksdb;

thread_local bool is_nonblocking = false;
thread_local uint64_t bursts_per_request = 1;

IOStatus NotInMemory() { return IOStatus::Busy("not in memory"); }

// On a thread in non-blocking mode, reads succeed only from the page cache.
class NonblockingFile final : public FSRandomAccessFileOwnerWrapper {
 public:
  NonblockingFile(std::unique_ptr<FSRandomAccessFile> file, std::string path) : FSRandomAccessFileOwnerWrapper(std::move(file)), path_(std::move(path)) {}
  ~NonblockingFile() override {
    if (fd_ >= 0) close(fd_);
  }

  IOStatus Read(uint64_t offset, size_t bytes, const IOOptions& options, Slice* result, char* scratch, IODebugContext* debug) const override {
    if (!is_nonblocking) return target()->Read(offset, bytes, options, result, scratch, debug);
    // RocksDB does not expose its descriptor. It has the file open, so the kernel has the path cached and this does not block.
    std::call_once(opened_, [this] { fd_ = open(path_.c_str(), O_RDONLY | O_CLOEXEC); });
    const iovec whole{scratch, bytes};
    const bool has_all = preadv2(fd_, &whole, 1, offset, RWF_NOWAIT) == static_cast<ssize_t>(bytes);
    *result = Slice(scratch, has_all ? bytes : 0);
    return has_all ? IOStatus::OK() : NotInMemory();
  }

 private:
  std::string path_;
  mutable std::once_flag opened_;
  mutable int fd_ = -1;
};

// Starts writeback as soon as enough bursts are complete. RocksDB would hold back the last megabyte and sync it all at once.
class BurstWritableFile final : public FSWritableFileOwnerWrapper {
 public:
  BurstWritableFile(std::unique_ptr<FSWritableFile> file, uint64_t burst) : FSWritableFileOwnerWrapper(std::move(file)), burst_(burst) {}

  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* debug) override {
    IOStatus status;
    for (Slice delay = data; status.ok() && !delay.empty();) {
      const size_t bytes = std::min<uint64_t>(delay.size(), burst_ - written_ % burst_);
      status = target()->Append(Slice(delay.data(), bytes), options, debug);
      delay.remove_prefix(bytes);
      written_ += bytes;
      if (status.ok() && written_ - synced_ >= bursts_per_request * burst_ && written_ % burst_ == 0) {
        status = target()->RangeSync(synced_, written_ - synced_, options, debug);
        synced_ = written_;
      }
    }
    return status;
  }
  // The checksum is for file systems that can verify it. The POSIX one cannot.
  IOStatus Append(const Slice& data, const IOOptions& options, const DataVerificationInfo&, IODebugContext* debug) override {
    return Append(data, options, debug);
  }
  // Append has already started writeback for the range.
  IOStatus RangeSync(uint64_t, uint64_t, const IOOptions&, IODebugContext*) override { return IOStatus::OK(); }

 private:
  const uint64_t burst_;
  uint64_t written_ = 0;
  uint64_t synced_ = 0;
};

class TricornFileSystem final : public FileSystemWrapper {
 public:
  TricornFileSystem() : FileSystemWrapper(FileSystem::Default()) {}

  const char* Name() const override { return "TricornFileSystem"; }

  IOStatus NewRandomAccessFile(const std::string& path, const FileOptions& options, std::unique_ptr<FSRandomAccessFile>* file,
                               IODebugContext* debug) override {
    if (is_nonblocking) return NotInMemory();
    IOStatus status = target()->NewRandomAccessFile(path, options, file, debug);
    if (status.ok()) *file = std::make_unique<NonblockingFile>(std::move(*file), path);
    return status;
  }

  IOStatus NewWritableFile(const std::string& path, const FileOptions& options, std::unique_ptr<FSWritableFile>* file,
                           IODebugContext* debug) override {
    IOStatus status = target()->NewWritableFile(path, options, file, debug);
    if (status.ok() && options.bytes_per_sync > 0) *file = std::make_unique<BurstWritableFile>(std::move(*file), options.bytes_per_sync);
    return status;
  }
};

}  // namespace

extern "C" void tricorn_set_file_system(rocksdb_options_t* options) noexcept {
  // Shares the thread pools of the default Env, and like it is never destroyed.
  static Env* const env = NewCompositeEnv(std::make_shared<TricornFileSystem>()).release();
  options->rep.env = env;
}

extern "C" void tricorn_set_nonblocking(bool nonblocking) noexcept { is_nonblocking = nonblocking; }

extern "C" void tricorn_set_bursts_per_request(uint64_t bursts) noexcept { bursts_per_request = bursts; }
