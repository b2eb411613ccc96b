"""boto3 with a client from the import. Its transfers run in a pool of threads."""

import io
import uuid
from pathlib import Path

import boto3
from boto3.s3.transfer import TransferConfig

from ..declaration import sample

S3 = boto3.client("s3")
PART = 5 * 1024 * 1024


def new_bucket() -> str:
    name = uuid.uuid4().hex
    S3.create_bucket(Bucket=name)
    return name


@sample()
def upload_in_parts(folder: str) -> str:
    bucket = new_bucket()
    config = TransferConfig(multipart_threshold=PART, multipart_chunksize=PART)
    S3.upload_fileobj(io.BytesIO(b"\xff" * (PART + 9)), bucket, "backup", Config=config)
    S3.download_file(bucket, "backup", str(Path(folder, "backup")))
    return S3.head_object(Bucket=bucket, Key="backup")["ETag"]


@sample(raises="NoSuchKey")
def read_missing_object(folder: str) -> bytes:
    return S3.get_object(Bucket=new_bucket(), Key="missing")["Body"].read()
