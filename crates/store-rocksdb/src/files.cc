// The files that RocksDB reads and writes, for files.rs.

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

thread_local bool is_hasty = false;
thread_local uint64_t bursts_together = 1;

IOStatus NotInMemory() { return IOStatus::Busy("not in memory"); }

// A thread that is hasty gets what the kernel has in memory, and else an error.
class Reader final : public FSRandomAccessFileOwnerWrapper {
 public:
  Reader(std::unique_ptr<FSRandomAccessFile> file, std::string path) : FSRandomAccessFileOwnerWrapper(std::move(file)), path_(std::move(path)) {}
  ~Reader() override {
    if (fd_ >= 0) close(fd_);
  }

  IOStatus Read(uint64_t offset, size_t bytes, const IOOptions& options, Slice* result, char* room, IODebugContext* debug) const override {
    if (!is_hasty) return target()->Read(offset, bytes, options, result, room, debug);
    // RocksDB does not tell its descriptor. Since it has the file open, the kernel knows the way there.
    std::call_once(opened_, [this] { fd_ = open(path_.c_str(), O_RDONLY | O_CLOEXEC); });
    const iovec whole{room, bytes};
    const bool has_all = preadv2(fd_, &whole, 1, offset, RWF_NOWAIT) == static_cast<ssize_t>(bytes);
    *result = Slice(room, has_all ? bytes : 0);
    return has_all ? IOStatus::OK() : NotInMemory();
  }

 private:
  std::string path_;
  mutable std::once_flag opened_;
  mutable int fd_ = -1;
};

// Hands the disk as many bursts as go together as soon as they are whole. RocksDB would hold the last megabyte back, and sync all of that at once.
class Writer final : public FSWritableFileOwnerWrapper {
 public:
  Writer(std::unique_ptr<FSWritableFile> file, uint64_t burst) : FSWritableFileOwnerWrapper(std::move(file)), burst_(burst) {}

  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* debug) override {
    IOStatus status;
    for (Slice rest = data; status.ok() && !rest.empty();) {
      const size_t bytes = std::min<uint64_t>(rest.size(), burst_ - written_ % burst_);
      status = target()->Append(Slice(rest.data(), bytes), options, debug);
      rest.remove_prefix(bytes);
      written_ += bytes;
      if (status.ok() && written_ - handed_ >= bursts_together * burst_ && written_ % burst_ == 0) {
        status = target()->RangeSync(handed_, written_ - handed_, options, debug);
        handed_ = written_;
      }
    }
    return status;
  }
  // The checksum is for file systems that can check it. The kernel's cannot.
  IOStatus Append(const Slice& data, const IOOptions& options, const DataVerificationInfo&, IODebugContext* debug) override {
    return Append(data, options, debug);
  }
  // What RocksDB asks for has been handed over already.
  IOStatus RangeSync(uint64_t, uint64_t, const IOOptions&, IODebugContext*) override { return IOStatus::OK(); }

 private:
  const uint64_t burst_;
  uint64_t written_ = 0;
  uint64_t handed_ = 0;
};

class Files final : public FileSystemWrapper {
 public:
  Files() : FileSystemWrapper(FileSystem::Default()) {}

  const char* Name() const override { return "Files"; }

  IOStatus NewRandomAccessFile(const std::string& path, const FileOptions& options, std::unique_ptr<FSRandomAccessFile>* file,
                               IODebugContext* debug) override {
    if (is_hasty) return NotInMemory();
    IOStatus status = target()->NewRandomAccessFile(path, options, file, debug);
    if (status.ok()) *file = std::make_unique<Reader>(std::move(*file), path);
    return status;
  }

  IOStatus NewWritableFile(const std::string& path, const FileOptions& options, std::unique_ptr<FSWritableFile>* file,
                           IODebugContext* debug) override {
    IOStatus status = target()->NewWritableFile(path, options, file, debug);
    if (status.ok() && options.bytes_per_sync > 0) *file = std::make_unique<Writer>(std::move(*file), options.bytes_per_sync);
    return status;
  }
};

}  // namespace

extern "C" void tricorn_set_files(rocksdb_options_t* options) noexcept {
  // It has the threads of the default one, and lives as long.
  static Env* const env = NewCompositeEnv(std::make_shared<Files>()).release();
  options->rep.env = env;
}

extern "C" void tricorn_set_hasty(bool hasty) noexcept { is_hasty = hasty; }

extern "C" void tricorn_set_bursts_together(uint64_t bursts) noexcept { bursts_together = bursts; }
