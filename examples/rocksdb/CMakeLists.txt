cmake_minimum_required(VERSION 3.16)
project(replicated_rocksdb CXX)

find_package(PkgConfig REQUIRED)
pkg_check_modules(QUORATE REQUIRED IMPORTED_TARGET quorate)
pkg_check_modules(ROCKSDB REQUIRED IMPORTED_TARGET rocksdb)

# kv-old is the previous release, from which test.py upgrades.
foreach(program kv kv-old)
  add_executable(${program} main.cpp)
  target_compile_features(${program} PRIVATE cxx_std_17)
  target_link_libraries(${program} PRIVATE PkgConfig::QUORATE PkgConfig::ROCKSDB)
endforeach()
target_compile_definitions(kv-old PRIVATE NEWEST_VERSION=1)
