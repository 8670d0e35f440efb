#!/usr/bin/env bash
# Packs the built binary ($PFLEX) and the libpflex.so beside it as pflex-VERSION-REVISION.ARCH.rpm. The files, the
# description and the scripts are those of the Debian package. Needs no root.
# usage: rpm.sh DIR [REVISION]      default: revision 1
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/package.sh"

out=$(realpath -m "$1") revision=${2:-1} debian=$root/deploy/debian
umask 022
mkdir -p "$out"
work=$(mktemp -d "$out/.work.XXXXXX")
trap 'rm -rf "$work"' EXIT
put_program "$work/tree" "$work/symbols" usr/lib64 site-functions
put_services usr/lib
put usr/share/licenses/pflex/LICENSE <"$root/LICENSE"
# rpm finds the dependencies only of executable libraries.
chmod 755 "$tree/usr/lib64/libpflex.so.1"

# A field of the package pflex in Debian's control file, with its continuation lines.
field() { sed -n '/^Source:/,/^Package: pflex-/p' "$debian/control" | sed -n "/^$1: /,/^$/ { s/^$1: //p; s/^ //p }"; }
# scriptlet SCRIPT ARGUMENT: a Debian maintainer script, as dpkg would call it.
scriptlet() { printf 'set -- %s\n' "$2" && sed '1d; s/%/%%/g' "$debian/$1"; }

summary=$(field Description | head -n 1)
changed_at=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct 2>/dev/null || date +%s)}
cat >"$work/pflex.spec" <<END
%global __requires_exclude pkg-config
Name: pflex
Version: $release
Release: $revision
Summary: ${summary^}
License: Apache-2.0
Group: System Environment/Daemons
Packager: $(field Maintainer)
Requires(post): systemd
Recommends: ca-certificates, kmod
Suggests: smartmontools

%description
$(field Description | tail -n +2)

%install
cp -a "$tree/." %{buildroot}

%post
/sbin/ldconfig
$(scriptlet postinst configure)

%preun
[ "\$1" = 0 ] || exit 0
$(scriptlet prerm remove)

%postun
/sbin/ldconfig
$(scriptlet postrm remove)

%files
%config(noreplace) /etc/default/pflex
%dir /etc/pflex
%doc /usr/share/doc/pflex
%license /usr/share/licenses/pflex
$(cd "$tree" && find usr \( -path usr/share/doc -o -path usr/share/licenses \) -prune -o \
  -type d -name '*pflex*' -printf '%%dir /%p\n' -o ! -type d -printf '/%p\n' | sort)

%changelog
* $(LC_ALL=C date -ud "@$changed_at" '+%a %b %d %Y') $(field Maintainer) - $release-$revision
- See /usr/share/doc/pflex/CHANGELOG.md.
END
# The files are final: rpmbuild must not strip, compress or link them again. RHEL 8 reads xz.
SOURCE_DATE_EPOCH=$changed_at rpmbuild --quiet -bb --target "$architecture" \
  --define "_topdir $work/rpm" --define "_rpmdir $out" \
  --define "_dbpath $work/db" --define '_rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm' \
  --define '__os_install_post %{nil}' --define '_build_id_links none' --define '_binary_payload w2.xzdio' \
  --define '_buildhost localhost' "$work/pflex.spec" >&2
say "rpm: $out/pflex-$release-$revision.$architecture.rpm"
