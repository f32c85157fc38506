package codec

// ClusterHeader carries the cluster id. Brokers set it on responses, and refuse
// a request in which it names another cluster.
const ClusterHeader = "Malachi-Cluster"
