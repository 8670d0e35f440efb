# A stand-in for the functions through which Proxmox VE calls a storage plugin. They have the real names and arguments,
# so that the same tests run on the real module.
package PVE::Storage;

use strict;
use warnings;

use JSON   qw(decode_json encode_json);
use Symbol ();

use PVE::Cluster;
use PVE::Storage::Custom::PflexPlugin;

my $PLUGIN = 'PVE::Storage::Custom::PflexPlugin';

sub APIVER { return 15 }

PVE::Cluster::cfs_register_file('storage.cfg', \&_parse_config, sub { encode_json(pop->{ids}) });

sub config { return PVE::Cluster::cfs_read_file('storage.cfg') }

sub storage_info {
    my ($cfg) = @_;
    my %info;
    while (my ($storeid, $scfg) = each %{ $cfg->{ids} }) {
        my @status = eval { $PLUGIN->status($storeid, $scfg, {}) } or warn $@;
        @{ $info{$storeid} }{qw(shared total avail used active)} = ($scfg->{shared}, @status ? @status : (0) x 4);
    }
    return \%info;
}

sub vdisk_list {
    my ($cfg, $storeid, $vmid, $vollist) = @_;
    return { $storeid => _sorted($PLUGIN->list_images($storeid, $cfg->{ids}{$storeid}, $vmid, $vollist, {})) };
}

sub volume_list {
    my ($cfg, $storeid, $vmid, $content) = @_;
    return _sorted($PLUGIN->list_volumes($storeid, $cfg->{ids}{$storeid}, $vmid, [$content // qw(rootdir images)]));
}

sub vdisk_alloc {
    my ($cfg, $storeid, @arguments) = @_;
    return "$storeid:" . _locked($storeid, 'alloc_image', $storeid, $cfg->{ids}{$storeid}, @arguments);
}

sub vdisk_free {
    my ($cfg, $volid) = @_;
    my ($scfg, $storeid, $volname) = _find($cfg, $volid);
    my $name = $volname =~ s{.*/}{}r;
    die "$volname has linked clones\n"
        if $name =~ /\Abase-/ && grep { $_->{volid} =~ m{:\Q$name\E/} } @{ $PLUGIN->list_images($storeid, $scfg) };
    return _locked($storeid, 'free_image', $storeid, $scfg, $volname);
}

sub vdisk_create_base {
    my ($cfg, $volid) = @_;
    my ($scfg, $storeid, $volname) = _find($cfg, $volid);
    return "$storeid:" . _locked($storeid, 'create_base', $storeid, $scfg, $volname);
}

sub vdisk_clone {
    my ($cfg,  $volid,   @arguments) = @_;
    my ($scfg, $storeid, $volname)   = _find($cfg, $volid);
    return "$storeid:" . _locked($storeid, 'clone_image', $scfg, $storeid, $volname, @arguments);
}

sub rename_volume {
    my ($cfg,  $volid,   @arguments) = @_;
    my ($scfg, $storeid, $volname)   = _find($cfg, $volid);
    return _locked($storeid, 'rename_volume', $scfg, $storeid, $volname, @arguments);
}

sub parse_volname {
    my ($cfg, $volid) = @_;
    return $PLUGIN->parse_volname((_find($cfg, $volid))[2]);
}

sub path {
    my ($cfg, $volid, $snapname) = @_;
    return $PLUGIN->path((_find($cfg, $volid))[0, 2, 1], $snapname);
}

sub volume_has_feature {
    my ($cfg, $feature, $volid, @arguments) = @_;
    my ($scfg, @volume) = _find($cfg, $volid);
    return $PLUGIN->volume_has_feature($scfg, $feature, @volume, @arguments);
}

sub activate_volumes {
    my ($cfg, $volids, $snapname) = @_;
    $PLUGIN->activate_volume((_find($cfg, $_))[1, 0, 2], $snapname, {}) for @$volids;
    return;
}

sub deactivate_volumes {
    my ($cfg, $volids, $snapname) = @_;
    $PLUGIN->deactivate_volume((_find($cfg, $_))[1, 0, 2], $snapname, {}) for @$volids;
    return;
}

sub map_volume {
    my ($cfg, $volid, $snapname) = @_;
    return $PLUGIN->map_volume((_find($cfg, $volid))[1, 0, 2], $snapname);
}

sub unmap_volume {
    my ($cfg, $volid, $snapname) = @_;
    return $PLUGIN->unmap_volume((_find($cfg, $volid))[1, 0, 2], $snapname);
}

sub volume_export { my @arguments = @_; return _stream('volume_export', @arguments) }
sub volume_import { my @arguments = @_; return _stream('volume_import', @arguments) }

# These pass their arguments on unchanged.
for my $method (
    qw(volume_size_info volume_resize volume_snapshot volume_snapshot_delete volume_snapshot_needs_fsfreeze),
    qw(volume_rollback_is_possible volume_snapshot_rollback volume_export_formats volume_import_formats)
    )
{
    *{ Symbol::qualify_to_ref($method) } = sub {
        my ($cfg, $volid, @arguments) = @_;
        return $PLUGIN->$method(_find($cfg, $volid), @arguments);
    };
}

sub _stream {
    my ($method, $cfg, $stream, $volid, @arguments) = @_;
    my ($scfg, $storeid, $volname) = _find($cfg, $volid);
    return $PLUGIN->$method($scfg, $storeid, $stream, $volname, @arguments);
}

sub _parse_config {
    my (undef, $text) = @_;
    my $written = decode_json($text || '{}');
    return { ids => { map { $_ => $PLUGIN->check_config($_, $written->{$_}, 1) } keys %$written } };
}

sub _find {
    my ($cfg, $volid) = @_;
    my ($storeid, $volname) = split /:/, $volid, 2;
    return ($cfg->{ids}{$storeid} // die("there is no storage $storeid\n"), $storeid, $volname);
}

sub _locked {
    my ($storeid, $method, @arguments) = @_;
    my $result = PVE::Cluster::cfs_lock_storage($storeid, undef, sub { $PLUGIN->$method(@arguments) });
    die $@ if $@;
    return $result;
}

sub _sorted {
    my ($volumes) = @_;
    return [sort { $a->{volid} cmp $b->{volid} } @$volumes];
}

1;
