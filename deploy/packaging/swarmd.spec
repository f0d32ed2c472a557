# Packs the files that tools/package has prepared. That script defines the swarm_ macros.
%global __os_install_post %{nil}
%global _build_id_links none

Name: swarmd
Version: %{swarm_version}
Release: 1
Summary: Cluster scheduler for containers and Compose applications
License: Apache-2.0
AutoReqProv: no
Requires: glibc >= %{swarm_glibc}
Requires: libgcc
Requires: ca-certificates

%description
Contains the node daemon swarmd and the client swarmctl.

%install
cp -a "%{swarm_root}/usr" "%{buildroot}/"

%post -f %{swarm_scripts}/after-install.sh

%preun -f %{swarm_scripts}/before-remove.sh

%files
%defattr(-,root,root,-)
/usr/bin/*
/usr/lib/systemd/system/swarmd.service
/usr/lib/systemd/system/system.slice.d/10-swarmd.conf
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/man/man*/*
/usr/share/doc/swarmd
