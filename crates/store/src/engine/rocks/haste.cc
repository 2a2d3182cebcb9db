// The files that RocksDB reads, for haste.rs: a thread that is hasty gets what the kernel has in memory, and else an error.

#include <fcntl.h>
#include <rocksdb/env.h>
#include <rocksdb/file_system.h>
#include <sys/uio.h>
#include <unistd.h>

#include <mutex>

#include "handles.h"

namespace {

using namespace rocksdb;

thread_local bool is_hasty = false;

IOStatus NotInMemory() { return IOStatus::Busy("not in memory"); }

class File final : public FSRandomAccessFileOwnerWrapper {
 public:
  File(std::unique_ptr<FSRandomAccessFile> file, std::string path) : FSRandomAccessFileOwnerWrapper(std::move(file)), path_(std::move(path)) {}
  ~File() override {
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

class Files final : public FileSystemWrapper {
 public:
  Files() : FileSystemWrapper(FileSystem::Default()) {}

  const char* Name() const override { return "Haste"; }

  IOStatus NewRandomAccessFile(const std::string& path, const FileOptions& options, std::unique_ptr<FSRandomAccessFile>* file,
                               IODebugContext* debug) override {
    if (is_hasty) return NotInMemory();
    IOStatus status = target()->NewRandomAccessFile(path, options, file, debug);
    if (status.ok()) *file = std::make_unique<File>(std::move(*file), path);
    return status;
  }
};

}  // namespace

extern "C" void tricorn_allow_haste(rocksdb_options_t* options) noexcept {
  // It has the threads of the default one, and lives as long.
  static Env* const env = NewCompositeEnv(std::make_shared<Files>()).release();
  options->rep.env = env;
}

extern "C" void tricorn_set_hasty(bool hasty) noexcept { is_hasty = hasty; }
