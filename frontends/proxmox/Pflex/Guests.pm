# Finds the guests that have a disk, and decides from their nodes who may write it.
#
# Proxmox does not say whether an activation is for a migration or for a recovery. But HA moves a guest's configuration
# before it starts the guest, and a migration moves it afterwards. So a node takes a disk over if the configurations of
# all its guests are there, shares it during a migration, and may not write it if they are all elsewhere.
package PVE::Storage::Custom::Pflex::Guests;

use strict;
use warnings;

use Exporter   qw(import);
use List::Util qw(all);

use PVE::Cluster;
use PVE::INotify;

use PVE::Storage::Custom::Pflex::Names qw(disk);

our @EXPORT_OK = qw(current_guests guests is_owner is_settled_elsewhere is_settled_here);

# The guests whose configuration has the disk, else the one in its name. A disk may have the id of another guest or of
# none, and guests on several nodes may share it.
sub guests {
    my ($storeid, $volname) = @_;
    my ($all,     $vmid)    = (PVE::Cluster::get_vmlist()->{ids} // {}, disk($volname)->{vmid});
    my (@users,   @named);
    for my $id (keys %$all) {
        my ($node, $dir) = ($all->{$id}{node}, $all->{$id}{type} eq 'lxc' ? 'lxc' : 'qemu-server');
        my $config = PVE::Cluster::get_config("nodes/$node/$dir/$id.conf");

        # A configuration that is missing has just moved.
        my $guest = { node => $node, is_moving => !defined $config || scalar $config =~ /^lock: migrate$/m };
        push @users, $guest if ($config // q{}) =~ /^(?!\#|unused).*[ =]\Q$storeid:$volname\E(?:,|$)/m;
        push @named, $guest if $id == $vmid;
    }
    return @users ? @users : @named;
}

# A node that was frozen or cut off may still believe in its quorum and its old view. Taking a lock is a write to the
# cluster file system, which succeeds only after the node has applied all earlier ones.
sub current_guests {
    my ($storeid, $volname) = @_;
    PVE::Cluster::check_cfs_quorum();
    my $read   = sub { PVE::Cluster::cfs_update(1); return [guests($storeid, $volname)] };
    my $guests = PVE::Cluster::cfs_lock_domain('pflex-' . disk($volname)->{name}, undef, $read);
    return @{ $guests // die $@ };
}

# Whether this node alone may write the disk. Dies if it may not write it at all.
sub is_owner {
    my ($storeid, $volname) = @_;
    my @guests = current_guests($storeid, $volname) or return 0;
    die "$storeid:$volname belongs to a guest on node $guests[0]{node}\n" if all { is_settled_elsewhere($_) } @guests;
    return all { is_settled_here($_) } @guests;
}

# During a migration the target has the disk open while the configuration is still on the source. HA removes the lock.
sub is_settled_here {
    my ($guest) = @_;
    return $guest->{node} eq PVE::INotify::nodename() && !$guest->{is_moving};
}

sub is_settled_elsewhere {
    my ($guest) = @_;
    return $guest->{node} ne PVE::INotify::nodename() && !$guest->{is_moving};
}

1;
