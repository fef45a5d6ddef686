# shellcheck shell=bash
# Which tests `make test` leaves to which part of `make test-full`. A test is in the first part that has a substring of its name, and
# in `make test` if none has. A feature keeps one end-to-end path there, unless docs/development/testing.md names it.

test_parts=(comparisons faults procedures forecasts variants)

declare -A tests_of_part=(
  # They run beside upstream's programs, whose timing differs from run to run.
  [comparisons]="
    api::audit::events_equal
    comparison::generated_pods_see_the_same_as_on_containerd
    mounts::generated_mounts_have_the_same_effect_as_on_containerd
    stock::callers::no_caller_gets_more
    stock::chains::
    stock::extensions::
    stock::kubelets::
    stock::mixed::stock_components_on
    stock::service_network::
    stock::upstream::
  "

  # Faults at random moments, and load.
  [faults]="
    a_large_crowd
    api::linearizability::
    etcd::quorum::members_die
    faults::no_failed_request
    network::control_plane_vip::the_address_stays
    network::internet::interrupted_
    node::full_node::
    node::image_push::a_push_survives
    node::runtime_restart::the_node_stays_ready
    operations::deleted_volumes::each_of_500
    operations::double_mishaps::
    operations::etcd::members_of_the_etcd_die
    operations::kills::
    operations::longevity::
    operations::managed_etcd::a_member_recovers
    operations::outages::
    operations::rollouts::
    operations::stalls::
    operations::supervision::a_hung_agent
    operations::supervision::parts_that_keep_failing
    operations::volumes::faults::
    setup::local_cluster::a_cluster_under_tmp
    volume_faults::a_restore_
    volume_faults::the_volumes_of_a_pod
  "

  # Long sequences of steps.
  [procedures]="
    api::tunnel::certificates_are_renewed
    network::https::
    node::applications::patroni_
    node::helm_charts::a_bootstrap_chart
    node::image_push::the_manual
    node::node_agents::
    node::tenants::one_team
    operations::cold_start::a_power_cut
    operations::console::pages_and_actions_claim
    operations::console::problems_are_found
    operations::damaged_files::rescue_commands_stop
    operations::damaged_files::rescue_commands_work_on_an_etcd
    operations::damaged_files::sweep_
    operations::deleted_volumes::a_purge_waits
    operations::edge_site::a_server_without_a_quorum
    operations::etcd_versions::a_server_joins_only
    operations::etcd_versions::an_upgrade_goes_back
    operations::mishaps::stop_ends_every_process
    operations::missing_disks::a_data_directory_is_moved
    operations::missing_disks::nothing_is_created
    operations::notifications::a_dead_node
    operations::notifications::each_cause
    operations::notifications::three_servers
    operations::renewal::
    operations::sealed_snapshots::a_rebuilt
    operations::sealed_snapshots::a_server_joins_only
    operations::sealed_snapshots::an_earlier_bucket
    operations::servers::three_servers_are_one
    operations::snapshots::a_snapshot_moves_through_s3
    operations::supervision::a_new_etcd_member
    operations::volumes::damage::
    operations::volumes::databases::an_empty_machine
    operations::volumes::imported::
    operations::volumes::long_jobs::
    operations::volumes::moves::a_mount_inside
    operations::volumes::moves::a_move_is_refused
    operations::volumes::moves::the_volumes_of_a_pod
    operations::volumes::recovery::a_site_
    operations::volumes::recovery::three_lost_servers
    operations::volumes::rehearsal::
    operations::volumes::repositories::
    setup::cluster_upgrade::every_failure
    setup::cluster_upgrade::self_test::
    setup::cluster_upgrade::under_load::
    setup::home_server::
    setup::host_changes::everything_restarts_on_a_full_disk
    setup::laptop::an_ordinary_user_runs
    setup::local_cluster::nodes_are_one_network
    setup::package::the_sbom
    setup::procedures::three_servers
    setup::tutorial::the_commands_for_a_first_server
    stock::from_k3s::
  "

  # `skiff what-if`, against what then happens.
  [forecasts]="
    operations::retold_changes::
    operations::what_if_helm::
    stock::forecasts::
  "

  # A feature's path with another runtime, form of the cluster, host or application.
  [variants]="
    api::access::components::
    api::clients::fabric8_
    api::encryption::a_server_with_other_keys
    api::encryption::an_encrypted_stock_etcd
    api::history::a_deleted_namespace
    api::streams::components::
    network::access::a_pod_of_an_external
    network::access::a_pod_of_containerd
    network::load_balancers::components_
    network::node_services::
    network::services::components::
    network::shared_network::an_ipv6_only
    node::applications::traefik_
    node::builtin_runtime::a_node_keeps_its_runtime
    node::image_push::images_are_pushed_to_containerd
    node::images::images_come_from_a_registry_on_containerd
    node::pods::components::
    node::registries::registries_drop_ins_and_archives_on_containerd
    node::running_pods::pods_live_the_same_way_on_containerd_2
    node::runtime_restart::containerd_1
    node::standard_paths::another_kubelets_paths
    node::standard_paths::cni_add_ons_work_on_containerd
    node::storage::fs_group
    operations::failures::components::
    operations::missing_disks::a_disk_that_has_only
    operations::supervision::deleted_directories_come_back_on_containerd
    operations::volumes::databases::databases_on_a_file_system
    operations::volumes::moves::the_path_of_a_pattern
    setup::components::components_elect
    setup::default_images::only_what
    setup::fetched_programs::a_member
    setup::kept_data::volumes_of_a_path_pattern
    setup::laptop::network_access
    setup::laptop::the_github_action
    setup::node_problems::a_
    setup::node_problems::pods_whose
    setup::node_problems::real_pods
    setup::self_test::a_hardened_machine
    setup::self_test::a_node_that_starts_no
    setup::self_test::a_node_whose_runtime_comes_up_late
    setup::self_test::a_sandbox
    setup::self_test::another_hosts
    setup::self_test::rules_are_written_beside
    setup::system::an_uninstalled_skiff_leaves_nothing_of_containerd
    stock::kubeadm::
  "
)

# Prints nextest's filter for a part, or for `gate`: the tests of `make test`.
filter_for() { # filter_for PART
  local part name listed earlier="none()"
  for part in "${test_parts[@]}"; do
    listed="none()"
    for name in ${tests_of_part[$part]}; do
      listed+=" | test($name)"
    done

    if [ "$part" = "$1" ]; then
      # The tests of `make test` have further seeds and runtimes in a full run, so this part takes them too.
      [ "$part" != variants ] || listed="all()"
      echo "($listed) - ($earlier)"
      return
    fi
    earlier+=" | $listed"
  done
  echo "all() - ($earlier)"
}
