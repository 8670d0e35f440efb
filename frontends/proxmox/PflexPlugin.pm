# The storage plugin for Proxmox VE. It turns each call into `pflex` commands, and decides by their exit status.
package PVE::Storage::Custom::PflexPlugin;

use strict;
use warnings;

use List::Util  qw(all any max min shuffle);
use POSIX       qw(ceil);
use Time::HiRes qw(sleep);
use Time::Local qw(timegm_modern);

use PVE::Cluster;
use PVE::INotify;
use PVE::Tools;

use PVE::Storage::Custom::Pflex::Command qw(context pflex save_key);
use PVE::Storage::Custom::Pflex::Guests  qw(current_guests guests is_owner is_settled_elsewhere is_settled_here);
use PVE::Storage::Custom::Pflex::Names   qw(disk disk_of number pool prefix prefix_pattern volume);

use parent qw(PVE::Storage::Plugin);

# Tests replace this path.
our $DEVICE_DIR = '/dev/pflex';

my ($OLDEST_API, $NEWEST_API) = (10, 17);
my ($NOT_FOUND,  $CONFLICT)   = (3,  4);

# pvestatd asks all storages in turn, every 10 s.
my $STATUS_TIMEOUT_S = 3;

# A take-over waits up to 70 s for an unreachable server, and twice that with an older MDM.
my $TAKE_OVER_OVERRUN_S = 160;

# A program that udev starts may open a device just after Proxmox has closed it.
my ($DETACH_RETRIES, $DETACH_PAUSE_S) = (2, 0.5);

my %FEATURES = (
    snapshot   => { current => 1, snap    => 1 },
    clone      => { base    => 1, snap    => 1 },
    copy       => { base    => 1, current => 1, snap => 1 },
    sparseinit => { base    => 1, current => 1 },
    template   => { current => 1 },
    rename     => { current => 1 },
);

# Registration

# Proxmox refuses a version above its own, and warns at every command about one below.
sub api { return max($OLDEST_API, min($NEWEST_API, PVE::Storage->APIVER)) }

sub type { return 'pflex' }

sub plugindata {
    return {
        content                => [{ images => 1, rootdir => 1 }, { images => 1, rootdir => 1 }],
        format                 => [{ raw    => 1 },               'raw'],
        'sensitive-properties' => { password => 1 },
    };
}

# All plugins share one namespace of properties, and a duplicate breaks every storage of the node.
sub properties {
    return {
        'pflex-context' => {
            description => "The context of root's pflex command line that names the cluster.",
            type        => 'string',
            default     => 'system',
        },
        'pflex-prefix' => {
            description => 'What the names of the pflex volumes begin with. The default is the storage ID.',
            type        => 'string',
            pattern     => prefix_pattern(),
        },
    };
}

# The API key is `password`, because before version 11 a plugin cannot declare another property sensitive.
sub options {
    my %options = map { $_ => { optional => 1 } } qw(pool password pflex-context nodes disable content shared bwlimit);
    return { %options, 'pflex-prefix' => { optional => 1, fixed => 1 } };
}

# Proxmox calls this with `$create` both for `pvesm add` and whenever it reads storage.cfg.
sub check_config {
    my ($class, $storeid, $config, $create, @more) = @_;
    my $scfg = $class->SUPER::check_config($storeid, $config, $create, @more);
    $scfg->{shared} = 1 if $create;
    return $scfg;
}

sub on_add_hook {
    my ($class, $storeid, $scfg, %sensitive) = @_;
    my $others = PVE::Storage::config()->{ids};
    for my $other (grep { $_ ne $storeid && $others->{$_}{type} eq 'pflex' } sort keys %$others) {
        next if context($others->{$other}) ne context($scfg);
        die "storage '$other' has the same pflex-prefix\n"
            if prefix($other, $others->{$other}) eq prefix($storeid, $scfg);
    }
    save_key($storeid, $sensitive{password});
    return if eval { _check_new_storage($class, $storeid, $scfg); 1 };
    my $error = $@;
    save_key($storeid, undef);
    die $error;
}

sub on_update_hook {
    my ($class, $storeid, $update, %sensitive) = @_;
    save_key($storeid, $sensitive{password}) if exists $sensitive{password};
    return;
}

sub on_delete_hook {
    my ($class, $storeid) = @_;
    save_key($storeid, undef);
    return;
}

# Another Proxmox cluster may have a storage with the same ID, and each would take the other's disks for its own.
sub _check_new_storage {
    my ($class, $storeid, $scfg) = @_;
    my $prefix = prefix($storeid, $scfg);
    if ($scfg->{disable} || ($scfg->{nodes} && !$scfg->{nodes}{ PVE::INotify::nodename() })) {
        return if defined $scfg->{'pflex-prefix'};
        die "this node cannot check that the prefix '$prefix' is unused; give --pflex-prefix\n";
    }
    pflex($storeid, $scfg, ['pool', 'show', pool($scfg)]);
    return if defined $scfg->{'pflex-prefix'} || !@{ $class->list_images($storeid, $scfg) };
    die "pflex already has disks with the prefix '$prefix'; give --pflex-prefix $prefix to adopt them\n";
}

# The storage

# There is nothing to mount, and Proxmox calls this before nearly every other method.
sub activate_storage { return 1 }

sub status {
    my ($class, $storeid, $scfg) = @_;
    my $pool = pflex($storeid, $scfg, ['pool', 'show', pool($scfg)], timeout => $STATUS_TIMEOUT_S);
    eval { _detach_a_leftover($storeid, $scfg); 1 } or warn $@;
    my ($total, $used) = map { number($pool->{$_}) } qw(capacity_bytes used_bytes);
    return ($total, number($pool->{writable_bytes} // max(0, $total - $used)), $used, 1);
}

sub get_identity {
    my ($class, $scfg, $storeid) = @_;
    return pflex($storeid, $scfg, ['cluster', 'status'])->{cluster_id} . q{/} . prefix($storeid, $scfg);
}

sub list_images {
    my ($class, $storeid, $scfg, $vmid, $vollist, $cache) = @_;
    my %wanted = map { $_ => 1 } @{ $vollist // [] };
    my @images;
    for my $volume (@{ $cache->{pflex}{$storeid} //= pflex($storeid, $scfg, ['volume', 'list']) }) {
        my $disk  = disk_of($storeid, $scfg, $volume->{name}) or next;
        my $volid = "$storeid:$disk->{volname}";
        next if $vollist ? !$wanted{$volid} : defined $vmid && $disk->{vmid} != $vmid;
        push @images, { volid => $volid, vmid => $disk->{vmid}, _describe($disk, $volume) };
    }
    return \@images;
}

# The inherited method lists the cluster once for each content type.
sub list_volumes {
    my ($class, $storeid, $scfg, $vmid, $content_types) = @_;
    my %wanted = map { $_ => 1 } @$content_types;
    my ($images, $guests) = ($class->list_images($storeid, $scfg, $vmid), PVE::Cluster::get_vmlist()->{ids} // {});
    for my $image (@$images) {
        my $guest = $guests->{ $image->{vmid} };
        $image->{content} = $guest && $guest->{type} eq 'lxc' ? 'rootdir' : 'images';
    }
    return [grep { $wanted{ $_->{content} } } @$images];
}

# Volumes

sub parse_volname {
    my ($class, $volname) = @_;
    return ('images', @{ disk($volname) }{qw(name vmid parent parent_vmid is_base)}, 'raw');
}

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snapname) = @_;
    my $kind = $snapname ? 'snap' : disk($volname)->{is_base} ? 'base' : 'current';
    return ($FEATURES{$feature} // {})->{$kind};
}

sub alloc_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name, $size_kib) = @_;
    die "unsupported format '$format': pflex stores raw volumes\n" if $format ne 'raw';
    $name = _new_name($class, $storeid, $scfg, $vmid, $name);
    my @options = ('--size', number(ceil($size_kib)) * 1024, '--pool', pool($scfg));
    pflex($storeid, $scfg, ['volume', 'create', volume($storeid, $scfg, $name), @options], notes => 1);
    return $name;
}

sub free_image {
    my ($class, $storeid, $scfg, $volname) = @_;
    _release($storeid, $scfg, $volname, undef, with_snapshots => 1) or return;
    pflex($storeid, $scfg, ['volume', 'delete', volume($storeid, $scfg, $volname), '--with-snapshots', '--yes']);
    return;
}

sub volume_size_info {
    my ($class, $scfg, $storeid, $volname, $timeout) = @_;
    my $volume = pflex($storeid, $scfg, ['volume', 'show', volume($storeid, $scfg, $volname)], timeout => $timeout);
    my %info   = _describe(disk($volname), $volume);
    return wantarray ? @info{qw(size format used parent ctime)} : $info{size};
}

# QEMU is told the new size as soon as this returns. Without `--yes`, pflex refuses to shrink.
sub volume_resize {
    my ($class, $scfg, $storeid, $volname, $size, $running, $snapname) = @_;
    die "a snapshot cannot be resized\n" if $snapname;
    my @command = ('volume', 'resize', volume($storeid, $scfg, $volname), '--size', number($size), '--wait');
    pflex($storeid, $scfg, \@command);
    return;
}

sub rename_volume {
    my ($class, $scfg, $storeid, $volname, $vmid, $name) = @_;
    $vmid = disk($name)->{vmid} if $name;
    return "$storeid:" . _rename($storeid, $scfg, $volname, _new_name($class, $storeid, $scfg, $vmid, $name));
}

# Templates

sub create_base {
    my ($class, $storeid, $scfg, $volname) = @_;
    my $disk = disk($volname);
    die "$volname is already a base image\n" if $disk->{is_base};
    my $base = _rename($storeid, $scfg, $volname, $disk->{name} =~ s/^vm-/base-/r);
    _protect($storeid, $scfg, $base);
    return $base;
}

sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snapname) = @_;
    my $source = disk($volname);
    die "only a base image or a snapshot can have linked clones\n" if !$source->{is_base} && !$snapname;
    my $clone = ($source->{is_base} ? "$source->{name}/" : q{}) . _new_name($class, $storeid, $scfg, $vmid);
    my @names = (volume($storeid, $scfg, $volname, $snapname), volume($storeid, $scfg, $clone));
    pflex($storeid, $scfg, ['volume', 'clone', @names], notes => 1);
    return $clone;
}

# Devices

sub path {
    my ($class, $scfg, $volname, $storeid, $snapname) = @_;
    my $path = "$DEVICE_DIR/" . volume($storeid, $scfg, $volname, $snapname);
    return wantarray ? ($path, disk($volname)->{vmid}, 'images') : $path;
}

sub activate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    my @attach = ('volume', 'attach', volume($storeid, $scfg, $volname, $snapname));
    if ($snapname || disk($volname)->{is_base}) {
        pflex($storeid, $scfg, [@attach, '--shared', '--read-only']);
    } elsif (is_owner($storeid, $volname)) {
        pflex($storeid, $scfg, [@attach, '--take-over'], overrun => $TAKE_OVER_OVERRUN_S, notes => 1);

        # This node may have been frozen meanwhile, and must then not start a guest that HA has recovered.
        is_owner($storeid, $volname) or die "the guest of $storeid:$volname has moved meanwhile\n";
    } else {
        pflex($storeid, $scfg, [@attach, '--shared']);

        # Likewise: this dies if HA has recovered the migrating guest elsewhere.
        is_owner($storeid, $volname);
    }
    return 1;
}

# Proxmox also deactivates disks that a guest or another task still uses. pflex refuses that, which is no failure.
sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    pflex($storeid, $scfg, ['volume', 'detach', volume($storeid, $scfg, $volname, $snapname)], allow => $CONFLICT);
    return 1;
}

sub map_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    $class->activate_volume($storeid, $scfg, $volname, $snapname);
    return scalar $class->path($scfg, $volname, $storeid, $snapname);
}

sub unmap_volume {
    my ($class, @arguments) = @_;
    return $class->deactivate_volume(@arguments);
}

# Snapshots

# A container's file system is in this host's page cache.
sub volume_snapshot_needs_fsfreeze { return 1 }

sub volume_snapshot {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    pflex($storeid, $scfg, ['snapshot', 'create', volume($storeid, $scfg, $volname, $snapname)], timeout => 50);
    return;
}

# Proxmox asks for all disks before it stops the guest and rolls back the first.
sub volume_rollback_is_possible {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    pflex($storeid, $scfg, ['snapshot', 'show', volume($storeid, $scfg, $volname, $snapname)]);
    return 1;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    _release($storeid, $scfg, $volname);
    my @command = ('snapshot', 'restore', volume($storeid, $scfg, $volname, $snapname), '--no-safety-snapshot');
    pflex($storeid, $scfg, [@command, '--yes'], timeout => 50);
    return;
}

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    _release($storeid, $scfg, $volname, $snapname) or return;
    pflex($storeid, $scfg, ['snapshot', 'delete', volume($storeid, $scfg, $volname, $snapname), '--yes']);
    return;
}

# Import and export. A `raw+size` stream is the size in 8 bytes, little-endian, and then the data.

sub volume_import_formats {
    my ($class, $scfg, $storeid, $volname, $snapname, $base_snapshot, $with_snapshots) = @_;
    return defined $base_snapshot || $with_snapshots ? () : ('raw+size');
}

sub volume_export_formats {
    my ($class, @arguments) = @_;
    return $class->volume_import_formats(@arguments);
}

sub volume_export {
    my ($class, $scfg, $storeid, $stream, $volname, $format, $snapname, @history) = @_;
    _check_stream($format, @history);
    my $volume     = pflex($storeid, $scfg, ['volume', 'show', volume($storeid, $scfg, $volname, $snapname)]);
    my $was_active = -e $class->path($scfg, $volname, $storeid, $snapname);
    my $device     = $class->map_volume($storeid, $scfg, $volname, $snapname);
    my $is_done    = eval {
        syswrite $stream, pack 'Q<', $volume->{size_bytes} or die "cannot write the stream: $!\n";
        my @copy = ('dd', "if=$device", 'iflag=direct', 'bs=1M', 'status=progress');
        PVE::Tools::run_command(\@copy, output => '>&' . fileno $stream);
        1;
    };
    my $error = $@;
    $class->deactivate_volume($storeid, $scfg, $volname, $snapname) if !$was_active;
    die $error                                                      if !$is_done;
    return;
}

# The volume appears only when it is complete. It is a full copy, so it has no parent.
sub volume_import {
    my ($class, $scfg, $storeid, $stream, $volname, $format, $snapname, $base, $with_snapshots, $may_rename) = @_;
    _check_stream($format, $base, $with_snapshots);
    my ($name, $vmid, $is_base) = @{ disk($volname) }{qw(name vmid is_base)};
    if (any { $_->{volid} =~ m{[:/]\Q$name\E\z} } @{ $class->list_images($storeid, $scfg, $vmid) }) {
        die "volume $storeid:$name already exists\n" if !$may_rename;
        $name = _new_name($class, $storeid, $scfg, $vmid);
        $name =~ s/^vm-/base-/ if $is_base;
    }
    my @options = ('--format', 'raw', '--force', '--size', _read_size($stream), '--pool', pool($scfg));
    pflex($storeid, $scfg, ['volume', 'import', volume($storeid, $scfg, $name), @options], input => $stream);
    _protect($storeid, $scfg, $name) if $is_base;
    return "$storeid:$name";
}

sub _check_stream {
    my ($format, $base_snapshot, $with_snapshots) = @_;
    die "unsupported stream format '$format': use raw+size\n"         if $format ne 'raw+size';
    die "a raw+size stream has no snapshots and is not incremental\n" if defined $base_snapshot || $with_snapshots;
    return;
}

# Unbuffered, because pflex reads the rest.
sub _read_size {
    my ($stream) = @_;
    my $header = q{};
    while (length $header < 8) {
        sysread $stream, $header, 8 - length $header, length $header or die "the stream ends before its size\n";
    }
    return number(unpack 'Q<', $header);
}

# Steps that several methods share

sub _new_name {
    my ($class, $storeid, $scfg, $vmid, $name) = @_;
    $name ||= $class->find_free_diskname($storeid, $scfg, $vmid, 'raw');
    die "illegal name '$name': it must begin with vm-$vmid-\n" if $name !~ /\Avm-\Q$vmid\E-/;
    return disk($name)->{name};
}

sub _describe {
    my ($disk, $volume) = @_;
    my %info = (format => 'raw', size => number($volume->{size_bytes}));
    $info{used}   = number($volume->{allocated_bytes}) if defined $volume->{allocated_bytes};
    $info{parent} = $disk->{parent}                    if $disk->{parent};
    if (my ($year, $month, @rest) = ($volume->{created_at} // q{}) =~ /\A(\d+)-(\d+)-(\d+)T(\d+):(\d+):(\d+)/) {
        $info{ctime} = timegm_modern(reverse(@rest), $month - 1, $year);
    }
    return %info;
}

# Removes all devices and mappings of a disk or snapshot, and fails if one is in use. A client that does not answer is
# fenced, unless a guest may be running on another node. Returns false if the volume does not exist.
sub _release {
    my ($storeid, $scfg, $volname, $snapname, %how) = @_;
    my $volume  = volume($storeid, $scfg, $volname, $snapname);
    my @options = (all { is_settled_here($_) } current_guests($storeid, $volname)) ? '--include-silent' : ();
    push @options, '--with-snapshots' if $how{with_snapshots};
    my $names = $how{with_snapshots} ? qr/\A(\Q$volume\E(?:@[\w.@-]+)?)\z/ : qr/\A(\Q$volume\E)\z/;
    for my $attached (map { $_->{volume} =~ $names } @{ pflex($storeid, $scfg, ['volume', 'attachments']) }) {
        _detach($storeid, $scfg, $attached);
    }
    return 1 if pflex($storeid, $scfg, ['volume', 'unmap', $volume, '--unused', @options], allow => $NOT_FOUND);

    # An unknown context has the same exit status.
    pflex($storeid, $scfg, ['pool', 'list']);
    return 0;
}

sub _detach {
    my ($storeid, $scfg, $volume) = @_;
    for (1 .. $DETACH_RETRIES) {
        return if pflex($storeid, $scfg, ['volume', 'detach', $volume], allow => $CONFLICT, quiet => 1);
        sleep $DETACH_PAUSE_S;
    }
    return pflex($storeid, $scfg, ['volume', 'detach', $volume]);
}

# Proxmox does not deactivate the disks of a stopped guest that moves away, nor those that HA took from this node. They
# would keep other nodes from deleting the disk, or stay in `pflex status` as failed. One for each call bounds its time.
sub _detach_a_leftover {
    my ($storeid, $scfg) = @_;
    my ($all,     $here) = (PVE::Cluster::get_vmlist()->{ids} // {}, PVE::INotify::nodename());
    my $attachments = pflex($storeid, $scfg, ['volume', 'attachments'], timeout => 1);
    for my $attachment (shuffle @$attachments) {
        my ($volume, $name) = $attachment->{volume} =~ /\A(([\w.-]+)[\w.@-]*)\z/ or next;
        my $disk  = disk_of($storeid, $scfg, $name) or next;
        my $named = $all->{ $disk->{vmid} };
        next if $named ? $named->{node} eq $here : $attachment->{state} ne 'failed';
        PVE::Cluster::cfs_update(1);
        next if !all { is_settled_elsewhere($_) } guests($storeid, $disk->{volname});
        return pflex($storeid, $scfg, ['volume', 'detach', $volume], timeout => 1, allow => $CONFLICT, quiet => 1);
    }
    return;
}

# A device keeps its path through a rename, so there must be none. A linked clone keeps its parent.
sub _rename {
    my ($storeid, $scfg, $volname, $name) = @_;
    my $renamed = join q{/}, disk($volname)->{parent} // (), $name;
    _release($storeid, $scfg, $volname, undef, with_snapshots => 1);
    pflex($storeid, $scfg, ['volume', 'rename', map { volume($storeid, $scfg, $_) } $volname, $renamed]);
    return $renamed;
}

# Only a warning if it fails: Proxmox must learn the new name, and the plugin attaches a base image read-only anyway.
sub _protect {
    my ($storeid, $scfg, $base) = @_;
    eval { pflex($storeid, $scfg, ['volume', 'access-limit', volume($storeid, $scfg, $base), 'ro']) } or warn $@;
    return;
}

1;
