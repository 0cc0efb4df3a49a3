# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Container images: that of this server, and those that Kubernetes publishes only in a registry.

# Prints the directory with the programs of the packages.
packaged_programs() {
    local package
    for package in "$packages"/etcd-{server,client}_*_"$architecture".deb; do dpkg-deb --extract "$package" "$work/programs"; done
    echo "$work/programs/usr/bin"
}

# Provides $work/image.tar: the image of a release, or else one with the programs of the packages.
provide_image() {
    local image=("$packages"/etcd-v*-linux-"$architecture".oci.tar) programs
    [[ ! -f ${image[0]} ]] || cp "${image[0]}" "$work/image.tar"
    [[ ! -f $work/image.tar ]] || return 0
    programs=$(packaged_programs)
    rm -rf "$work/image"
    "$repo/packaging/image" "$architecture" "$programs" "$work/image" "$work/image.tar"
}

image_name() { tar -xOf "$work/image.tar" manifest.json | jq -er '.[0].RepoTags[0]'; }

# build_program_image PROGRAM NAME ARCHIVE: an image that runs the program, with this host's libraries.
build_program_image() {
    local scratch=$work/program-image library
    rm -rf "$scratch"
    install -D -t "$scratch/root/usr/bin" "$1"
    # Some programs of Kubernetes need the shell's dynamic loader, although ldd calls them static.
    for library in $({ ldd "$1" /bin/sh 2>/dev/null || :; } | grep -o '[[:space:]]/[^ ]*'); do install -D "$library" "$scratch/root$library"; done
    tar -C "$scratch/root" -cf "$scratch/layer.tar" .
    jq -n --arg layer "sha256:$(sha256sum <"$scratch/layer.tar" | cut -d' ' -f1)" --arg program "${1##*/}" \
        --arg architecture "$architecture" '{architecture: $architecture, os: "linux", config: {Cmd: [$program], Env: ["PATH=/usr/bin"]},
            rootfs: {type: "layers", diff_ids: [$layer]}}' >"$scratch/config.json"
    jq -n --arg name "$2" '[{Config: "config.json", RepoTags: [$name], Layers: ["layer.tar"]}]' >"$scratch/manifest.json"
    tar -C "$scratch" -cf "$3" manifest.json config.json layer.tar
}

# build_pause_image NAME ARCHIVE: the image that holds a pod's namespaces.
build_pause_image() {
    cc -x c -o "$work/pause" - <<<'int pause(void); int main(void) { return pause(); }'
    build_program_image "$work/pause" "$@"
}
