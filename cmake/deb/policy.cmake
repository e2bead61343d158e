# cpack runs this on the staged files, to give them the names and formats that Debian's policy asks for.
if(NOT CPACK_GENERATOR STREQUAL "DEB")
  return()
endif()
if(CPACK_PACKAGE_VERSION MATCHES "native")
  message(WARNING "This build runs only on processors like this one. For a portable package: scripts/build deb && cpack --preset deb")
endif()

function(run)
  execute_process(COMMAND ${ARGN} OUTPUT_VARIABLE output COMMAND_ERROR_IS_FATAL ANY)
  set(output "${output}" PARENT_SCOPE)
endfunction()

set(share ${CPACK_TEMPORARY_DIRECTORY}${CPACK_PACKAGING_INSTALL_PREFIX}/share)
set(doc ${share}/doc/tutti)
file(REMOVE ${doc}/LICENSE)
file(COPY ${CMAKE_CURRENT_LIST_DIR}/copyright DESTINATION ${doc})

# Release notes are called NEWS, and the changelog has a fixed format.
file(STRINGS ${doc}/CHANGELOG.md heading REGEX "^## [0-9]" LIMIT_COUNT 1)
string(REGEX MATCH "[-0-9]+$" release_date "${heading}")
run(date --utc --rfc-email --date=${release_date})
file(WRITE ${doc}/changelog "tutti (${CPACK_PACKAGE_VERSION}) unstable; urgency=medium\n\n"
                            "  * See NEWS.gz for the release notes.\n\n -- ${CPACK_PACKAGE_CONTACT}  ${output}")
file(RENAME ${doc}/CHANGELOG.md ${doc}/NEWS)
file(GLOB manual_pages ${share}/man/man1/*.1)
run(gzip -9n ${doc}/NEWS ${doc}/changelog ${manual_pages})

# package.cmake names the libstdc++ of the compiler, and CPack adds that of dpkg-shlibdeps beside it.
file(WRITE ${share}/lintian/overrides/tutti "tutti: package-depends-on-multiple-libstdc-versions libstdc++6 libstdc++6\n")

if(EXISTS ${share}/zsh)
  file(RENAME ${share}/zsh/site-functions ${share}/zsh/vendor-completions)
endif()
run(chmod -R u+w,go=rX ${CPACK_TEMPORARY_DIRECTORY})  # whatever the umask is
