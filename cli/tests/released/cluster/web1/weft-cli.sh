# Where `cli` finds the store, in every login shell. Take the # away, and write your hosts' addresses.
export WEFT_ENDPOINTS=https://10.91.0.1:2379
export WEFT_CA_FILE=/etc/weft/ssl/ca.pem
export WEFT_CERT_FILE=/etc/weft/ssl/admin.pem
export WEFT_KEY_FILE=/etc/weft/ssl/admin-key.pem
