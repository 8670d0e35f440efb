# The names of disks in Proxmox and in pflex. Matching them here also untaints them for the command line.
#
# The pflex volume of `base-100-disk-0/vm-101-disk-0` is `PREFIX.base-100-disk-0.vm-101-disk-0`. A name is all the state
# that there is, and a volume whose name has another form is never touched.
package PVE::Storage::Custom::Pflex::Names;

use strict;
use warnings;

use Exporter qw(import);

our @EXPORT_OK = qw(disk disk_of number pool prefix prefix_pattern volume);

# 24 characters leave room for the name of a linked clone within the 63 of a pflex name.
my $PREFIX = '[A-Za-z0-9][A-Za-z0-9_-]{0,23}';
my $SUFFIX = qr/[A-Za-z0-9_-]+/;

sub prefix_pattern { return $PREFIX }

sub disk {
    my ($volname) = @_;
    return _parse($volname) // die "'$volname' is not the name of a pflex volume, like vm-100-disk-0\n";
}

# The disk that a pflex volume is, if it belongs to this storage.
sub disk_of {
    my ($storeid, $scfg, $volume) = @_;
    my ($prefix, $rest) = split /[.]/, $volume, 2;
    return defined $rest && $prefix eq prefix($storeid, $scfg) ? _parse($rest =~ tr{.}{/}r) : undef;
}

# The name in pflex of a disk, or of its snapshot.
sub volume {
    my ($storeid, $scfg, $volname, $snapname) = @_;
    my $volume = prefix($storeid, $scfg) . q{.} . disk($volname)->{volname} =~ tr{/}{.}r;
    return $volume if !length $snapname;

    # Proxmox's own snapshots, like `__migration__`, begin with a character that pflex does not allow there.
    my ($snapshot) = $snapname =~ /\A($SUFFIX)\z/ or die "'$snapname' is not a valid snapshot name\n";
    return "$volume\@" . $snapshot =~ s/\A(?=[_-])/pve./r;
}

sub prefix {
    my ($storeid, $scfg) = @_;
    my ($prefix) = ($scfg->{'pflex-prefix'} // $storeid) =~ /\A($PREFIX)\z/;
    return $prefix // die "storage '$storeid' needs a pflex-prefix of up to 24 letters, digits, '-' or '_'\n";
}

sub pool {
    my ($scfg) = @_;
    my ($pool) = ($scfg->{pool} // 'default') =~ /\A([A-Za-z0-9][A-Za-z0-9._-]*)\z/;
    return $pool // die "'$scfg->{pool}' is not the name of a pflex pool\n";
}

sub number {
    my ($text)   = @_;
    my ($number) = ($text // 0) =~ /\A([0-9]+)\z/ or die "'$text' is not a whole number\n";
    return 0 + $number;
}

sub _parse {
    my ($volname) = @_;
    my %disk;
    @disk{qw(volname parent parent_vmid name kind vmid)} =
        $volname =~ m{\A ( (?: (base-([0-9]+)-$SUFFIX) / )? ((vm|base)-([0-9]+)-$SUFFIX) ) \z}x
        or return;
    return { %disk, vmid => 0 + $disk{vmid}, is_base => $disk{kind} eq 'base' ? 1 : undef };
}

1;
