"""Access to file stores, such as S3 and SFTP, through fsspec and with deadlines."""
