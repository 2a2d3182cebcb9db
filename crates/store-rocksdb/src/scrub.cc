// Access to RocksDB's whole-file checksums, for scrub.rs.

#include <rocksdb/file_checksum.h>

#include "handles.h"

extern "C" void tricorn_enable_file_checksums(rocksdb_options_t* options) noexcept {
  options->rep.file_checksum_gen_factory = rocksdb::GetFileChecksumGenCrc32cFactory();
}

extern "C" void tricorn_each_file(rocksdb_t* db, void* files, void (*each)(void* files, const char* name, const char* sum)) noexcept {
  const auto report = [&](const std::string& name, const std::string& sum) {
    if (sum.size() == 4) each(files, name.c_str(), sum.data());
  };
  std::vector<rocksdb::ColumnFamilyMetaData> families;
  db->rep->GetAllColumnFamilyMetaData(&families);
  for (const auto& family : families) {
    for (const auto& level : family.levels) {
      for (const auto& file : level.files) report(file.relative_filename, file.file_checksum);
    }
    for (const auto& file : family.blob_files) report(file.blob_file_name, file.checksum_value);
  }
}
