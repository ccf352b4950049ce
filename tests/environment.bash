# Makes the programs that tests/install has put under target/ available. Source this file at the top of the source tree.

# Packages that cannot be installed are unpacked into this directory. `heddle_tests::packaged` finds their files.
unpacked=$PWD/target/unpacked
if [[ $PATH != "$unpacked"/* ]]; then
    PATH=$unpacked/usr/bin:$PATH:/usr/sbin:/sbin:$unpacked/usr/sbin:$PWD/target/tools/bin
    LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}$unpacked/usr/lib/$(uname -m)-linux-gnu:$unpacked/usr/lib
    export PATH LD_LIBRARY_PATH
fi
