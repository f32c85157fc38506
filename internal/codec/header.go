package codec

// ClusterHeader carries the cluster id. Brokers set it on responses, and refuse
// a request in which it names another cluster.
const ClusterHeader = "Malachi-Cluster"

// ZoneHeader carries a client's zone.
const ZoneHeader = "Malachi-Zone"

// ZoneServerHeader names a broker of that zone, by its base URL, in responses from other zones.
const ZoneServerHeader = "Malachi-Zone-Server"

// DiscoverHeader asks for ServersHeader, with any value.
const DiscoverHeader = "Malachi-Discover"

// ServersHeader lists base URLs of the cluster's brokers, separated by spaces.
const ServersHeader = "Malachi-Servers"

// NextCursorHeader repeats the cursor of a large page, so that a client can ask for the next
// page before this one has arrived.
const NextCursorHeader = "Malachi-Next-Cursor"
