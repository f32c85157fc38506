package codec

// ClusterHeader carries the cluster id. Brokers set it on responses, and refuse
// a request in which it names another cluster.
const ClusterHeader = "Malachi-Cluster"

// ZoneHeader carries a client's zone. A broker in another zone responds with ZoneServerHeader, the
// base URL of a broker in the client's zone.
const ZoneHeader, ZoneServerHeader = "Malachi-Zone", "Malachi-Zone-Server"
